"""TLS over ZeroMQ, as state machines that take and return ZeroMQ messages and use no sockets.

`packet` encodes the header of a ZeroMQ message. `session` carries one TLS session in such messages.
`blocks` encodes the application's multipart messages inside TLS. `endpoint` sends and receives
those messages over a session. `dealer` is the client's side, and `router` is the server's.
"""
