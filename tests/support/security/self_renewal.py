"""A deployment whose certificates renew themselves."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from cryptography import x509
from msgspec import structs

from ciphermq import deployment as real
from ciphermq.crypto.pki import dates, renewal_request, renewing
from ciphermq.crypto.pki.enrolment import Enrolment
from ciphermq.identity import files
from support.queues.broker import Broker
from support.queues.deployment import Deployment, make_deployment, now_ms

DAY_MS = dates.DAY_MS


def ago(days: float) -> int:
    """Return the time so many days ago, in milliseconds."""
    return now_ms() - int(days * DAY_MS)


def enrolled_deployment(
    directory: Path,
    clients: Sequence[str],
    *,
    days_ago: float,
    crl_days: int = 0,
    founded_days_ago: float = 100,
) -> Deployment:
    """Clients and server are enrolled, with certificates of 30 days from then."""
    at_ms = ago(days_ago)
    made = make_deployment(directory, at_ms=ago(founded_days_ago))
    authority = made.authority
    authority.enrol(lambda _: Enrolment(tuple(clients), real.DEFAULT_HOSTS, days=30))
    authority.choose(structs.replace(authority.policy, list_days=crl_days))
    authority.issue_crl(now_ms=at_ms)
    (made.server_dir / "crl.pem").write_bytes((made.ca_dir / "crl.pem").read_bytes())
    real.renew_server(made.made, authority, now_ms=at_ms)
    for name in clients:
        made.add(name, at_ms=at_ms, lifetime=30 * DAY_MS // 1000)
    return made


def taking_crls(engine: Callable[..., Broker] = Broker) -> Callable[..., Broker]:
    """What makes a broker that takes CRLs, as `ciphermq server` does."""

    def make(*arguments: Any, **options: Any) -> Broker:
        broker = engine(*arguments, **options)
        broker.takes_crls = True
        return broker

    return make


def certificate_of(deployment: Deployment, name: str) -> x509.Certificate:
    """The certificate in a client's directory, or in that of the "server"."""
    if name == "server":
        return files.read_certificate(deployment.server_dir, real.SERVER_CERTIFICATE)
    return files.read_certificate(deployment.identity(name))


def request_of(deployment: Deployment, name: str, at_ms: int) -> bytes:
    """The request that a client makes at that time."""
    identity = deployment.load(name)
    return renewal_request.make(identity.signer, [identity.certificate], at_ms)


def logged(deployment: Deployment) -> list[tuple[str, str]]:
    """Result and name of each line in the CA's log."""
    path = deployment.ca_dir / renewing.LOG
    lines = map(json.loads, path.read_text().splitlines() if path.exists() else ())
    return [(each["result"], each["name"]) for each in lines]
