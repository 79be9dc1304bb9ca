"""The fixtures of the cluster's tests: a node, a PostgreSQL, and engines and servers on them."""

from cluster.helpers.cluster_servers import servers
from cluster.helpers.rabbitmq_kit import database, postgres, topology, vhost
from cluster.helpers.servers_kit import first, operator, second
from support.rabbit.rabbitmq import blue, green, newer, rabbitmq, rabbitmq_alone, rabbitmq_shared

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
