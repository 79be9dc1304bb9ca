"""A server in the test's process, with its queues in RabbitMQ and its catalog in PostgreSQL."""

from __future__ import annotations

from ciphermq import connect
from ciphermq.client.connecting import ConnectContext
from ciphermq.cluster.catalog.topology import PostgresTopology
from ciphermq.cluster.engine import ClusterOptions, RabbitEngine
from ciphermq.server.catalog import AtRestKey
from ciphermq.server.catalog.postgres import PostgresCatalog
from ciphermq.server.server import Server
from ciphermq.server.settings import DatabaseSection
from support.queues.broker import Broker
from support.queues.deployment import Deployment
from support.rabbit.rabbitmq import Vhost
from support.sql.postgres import PASSWORD, USER, Postgres


class Cluster(Broker):
    """The server itself is honest."""

    def __init__(
        self, deployment: Deployment, vhost: Vhost, postgres: Postgres, database: str
    ) -> None:
        super().__init__(deployment)
        self.deployment, self.vhost = deployment, vhost
        self.postgres, self.database = postgres, database
        self.at_rest_key = AtRestKey.load(self.settings.storage.at_rest_key_path)

    async def start(self) -> None:
        node = self.vhost.node
        login = {
            "host": "127.0.0.1",
            "port": self.postgres.port,
            "user": USER,
            "password": PASSWORD,
        }
        section = DatabaseSection.model_validate({**login, "dbname": self.database})
        options = ClusterOptions(
            nodes=(("127.0.0.1", node.port),),
            vhost=self.vhost.name,
            user=node.user,
            password=node.password,
        )
        self.settings.storage.directory.mkdir(parents=True, exist_ok=True)
        self.catalog = PostgresCatalog(section, self.at_rest_key)
        self.engine = RabbitEngine(options, PostgresTopology(self.catalog.pool))
        self.server = Server(self.settings, self.engine, self.catalog)
        await self.server.start()

    def client(self, name: str) -> ConnectContext:
        return connect(self.url, identity=self.deployment.load(name))
