"""Connections between clients and servers: TLS 1.3 with certificates on both sides.

On a client, `dialler` makes a connection. On a server, `listener`, `handshakes` and `acceptor` take
a connection from the listening socket to an authenticated client, and choose its protocol by the
name that TLS has negotiated (ALPN). A `TlsConnection` carries bytes; a `FrameConnection` on top of
it carries the frames of ``cmq/2``, and detects a dead peer with heartbeats.

TCP is built in. Other transports, such as ZeroMQ, register in `extensions`.

`happy_eyeballs.py` connects to a host name with several addresses, and `asyncpg_loop.py` makes
asyncpg do the same.
"""
