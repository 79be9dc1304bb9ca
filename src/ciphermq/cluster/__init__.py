"""The cluster extension: servers share queues in RabbitMQ, and their settings in PostgreSQL.

Begin at `engine/engine.py`, and at `catalog/topology.py` for what the servers share. `payloads/`
stores large payloads, and `move/` moves queues between a single broker and a cluster.
"""

from ciphermq._common.linux_only import refuse_on_windows

refuse_on_windows("a cluster")
