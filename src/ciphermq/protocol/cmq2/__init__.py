"""``cmq/2``, the binary batch protocol between a client and a server.

`frames` defines the frames and `codec` their bytes. `rules` says which side may send which frame
when, and `machine` is one side of a connection.
"""
