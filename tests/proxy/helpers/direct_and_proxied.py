"""Two endpoints of one vhost: its node and the proxy. Clients should notice no difference."""

from __future__ import annotations

import ssl
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from urllib.parse import quote

from ciphermq.amqp.records import export_records
from ciphermq.identity.identity import Identity
from support.queues.deployment import make_deployment
from support.rabbit.proxy import Proxy
from support.rabbit.rabbitmq import Node


@dataclass(frozen=True)
class Endpoint:
    """How a client gets to a vhost."""

    name: str
    port: int
    vhost: str
    user: str
    password: str
    ca_file: str = ""
    """The file with the certificate to trust, if the endpoint uses TLS."""

    @property
    def url(self) -> str:
        """The URL for clients."""
        scheme = "amqps" if self.ca_file else "amqp"
        login = f"{self.user}:{quote(self.password, safe='')}"
        return f"{scheme}://{login}@localhost:{self.port}/{quote(self.vhost, safe='')}"

    @property
    def tls(self) -> ssl.SSLContext | None:
        """Return the TLS context that verifies the other end, if the endpoint uses TLS."""
        return ssl.create_default_context(cafile=self.ca_file) if self.ca_file else None

    def otherwise(self, **changes: str) -> Endpoint:
        """Return a copy with these fields changed."""
        return replace(self, **changes)


@dataclass(frozen=True)
class Endpoints:
    """The direct and the proxied endpoint."""

    direct: Endpoint
    proxied: Endpoint

    def __iter__(self) -> Iterator[Endpoint]:
        return iter((self.direct, self.proxied))

    def otherwise(self, **changes: str) -> Endpoints:
        """Return a copy with these fields changed in both endpoints."""
        return Endpoints(self.direct.otherwise(**changes), self.proxied.otherwise(**changes))


def published(headers: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the headers that the application published, without those that the proxy adds when it
    opens a message."""
    found = (headers or {}).items()
    return {name: value for name, value in found if not name.startswith("x-ciphermq-")}


class ProxiedNode:
    """A proxy with both kinds of listeners, in front of a node, by TCP and by TLS."""

    def __init__(self, proxy: Proxy, node: Node, home: Path) -> None:
        self._proxy = proxy
        app, keys = make_deployment(home, clients=["app"]).identity("app"), home / "keys"
        export_records(Identity.load(app), keys)
        proxy("SEAL", "STRICT", "OFF")
        proxy("SEAL", "IDENTITY", str(app), str(keys))
        self._node = node
        proxy("TLS", "EGRESS", "CA_CERT_FILE", node.ca_file)
        proxy("TLS", "EGRESS", "VERIFY_MODE", "PEER")
        proxy.farm("plain", node)
        proxy("BACKEND", "ADD", "secure", "dc", "localhost", str(node.tls_port), "TLS")
        proxy("FARM", "ADD", "tls", "round-robin", "secure")
        proxy("MAP", "DEFAULT", "plain")
        self._ports = {"plain": proxy.listen(), "tls": proxy.listen_secure(node)}

    def endpoints(self, kind: str, vhost: str) -> Endpoints:
        """Return a vhost's endpoints, `plain` or `tls` end to end. With `sealed`, the proxy seals
        and opens messages."""
        node = self._node
        if kind == "sealed":
            self._proxy("SEAL", "PUBLISH", vhost, vhost, "*", "#", "TO", "app")
            self._proxy("SEAL", "CONSUME", vhost, "*", vhost, "app", "REQUIRED")
            kind = "plain"
        self._proxy("MAP", "FARM", vhost, kind)
        ca_file = node.ca_file if kind == "tls" else ""
        straight = node.tls_port if kind == "tls" else node.port
        return Endpoints(
            Endpoint("direct", straight, vhost, node.user, node.password, ca_file),
            Endpoint("proxied", self._ports[kind], vhost, node.user, node.password, ca_file),
        )
