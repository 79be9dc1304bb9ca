"""TLS over ZeroMQ, as state machines without sockets: ZeroMQ messages in and out.

`packet` encodes the header of a ZeroMQ message. `session` is one TLS session in such messages.
`blocks` encodes messages of several parts inside TLS. `endpoint` joins a session and its
messages. `dealer` is the client's side, `router` the server's.
"""
