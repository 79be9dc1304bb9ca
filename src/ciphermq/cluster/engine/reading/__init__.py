"""Reads queues for this server's clients, and shares them with the other servers.

A node that hangs during shutdown keeps its dead consumers for longer than a crashed node. So if a
server's client was the queue's only consumer, the server waits until RabbitMQ reports no other
consumer. That wait ends at most 90 seconds after the node was lost.

When a node crashes, RabbitMQ requeues the unacked messages of the node's active consumers, but not
those of its cancelled consumers. Those messages stay unacked until the queue has another leader. So
a server cancels a consumer only when its client has stopped, or to requeue messages that the client
has not taken for ten minutes. If the server then loses the connection, it publishes copies of the
cancelled consumer's unacked messages.

A cluster has no exclusive consumers, because they need a reliable lock. An exclusive queue is no
such lock: in `tests/cluster/faults/lock_trial.py`, a partition gave it to two holders.
``x-single-active-consumer`` is no option, because a queue's arguments can't change, and a server
opens several consumers for one client. And a standby's server couldn't restore the order after a
node's loss, because it never saw the earlier deliveries.
"""
