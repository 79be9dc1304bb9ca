"""The fixtures of the cluster's tests: a node, a PostgreSQL, and engines and servers on them."""

from support.cluster_servers import servers
from support.rabbitmq import blue, green, newer, rabbitmq, rabbitmq_alone, rabbitmq_shared
from support.rabbitmq_kit import database, postgres, topology, vhost
from support.servers_kit import first, operator, second

__all__ = [
    "blue",
    "database",
    "first",
    "green",
    "newer",
    "operator",
    "postgres",
    "rabbitmq",
    "rabbitmq_alone",
    "rabbitmq_shared",
    "second",
    "servers",
    "topology",
    "vhost",
]
