"""Sockets: TLS 1.3 with certificates on both sides, over TCP or ZeroMQ.

`dial` makes a connection and `TcpListener` accepts them. A `TcpTlsConnection` carries TLS, and a
`FrameConnection` sends and receives the frames of ``cmq/2`` through it, and notices when the peer
is gone. A listener chooses the handler by the protocol's name in TLS (ALPN), so another protocol is
one more entry in its table.
"""
