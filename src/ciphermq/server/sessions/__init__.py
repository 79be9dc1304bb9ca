"""Serves one client's connection, from its first frame to its end.

Begin at `session.py`. `client_failover.py` moves clients off a server that is cut off from its
cluster.
"""
