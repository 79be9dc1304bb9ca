"""TLS over ZeroMQ: the sockets.

`socket_io` joins a state machine of `ciphermq.zmq.protocol` to a ZeroMQ socket. Programs use the
sockets in `blocking` and, on an event loop, `aio`.

`failover.py` and `host_names.py` connect to a host name with several addresses.
"""
