"""``ciphermq demo --cluster``: nodes and servers are killed while messages pass."""
