"""A server's connections to the nodes of RabbitMQ.

When RabbitMQ confirms nothing for 2 seconds, a server republishes the unconfirmed batches to
another node, in the same order. If a node vanishes from the network, the server abandons that node
after 18 to 20 seconds. RabbitMQ notices the lost connection a few seconds earlier. So by the time
the server switches nodes, its unacked messages are back in their queues, in order. The effects of a
partition outlast the partition, because TCP retransmits at growing intervals.

A server counts as cut off when it has tried to reconnect for 5 seconds, and the lost connection has
been silent for 18 seconds. `server/sessions/client_failover.py` then sends its clients to other
servers. A server that is only blocked by an alarm keeps its clients, because an alarm blocks all
servers, and receivers can still receive.
"""
