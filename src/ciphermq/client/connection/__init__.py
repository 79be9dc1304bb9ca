"""The client's connection to the broker: opening it, keeping it alive and replacing it.

`reconnect.py` reconnects, and fails over between servers. `store_changes.py` reacts to a broker
that has lost its data, and `kept_topology.py` declares lost queues and bindings again.
`crl_updates.py` fetches CRLs, and `mount_watch.py` watches a read-only identity's mount.
"""
