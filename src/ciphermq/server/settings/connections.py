"""Warnings about connections to RabbitMQ and PostgreSQL that cross a network without verified TLS.

An attacker who can pose as one of these services gets the password and the broker's trust, and can
then drop, delay and replay batches, and read the metadata. Nothing here connects or resolves a
name, so a host counts as local only if its name or address is a loopback one.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from ciphermq.server.settings.server import ServerSettings

_LIBPQ_VARIABLES: Final = ("PGSSLMODE", "PGSSLROOTCERT", "PGREQUIRESSL")
"""Environment variables that make other PostgreSQL clients use TLS.

The server passes its own TLS settings to the driver, so these change nothing.
"""


def rabbitmq_warnings(settings: ServerSettings) -> Iterator[str]:
    """Yield a warning that names the RabbitMQ nodes which are reached over a network without TLS.

    With ``engine.tls`` certificates and names are always verified."""
    engine = settings.engine
    # With a database, even the embedded engine connects to RabbitMQ, to look for messages that a
    # move has left behind.
    connects = engine.kind == "rabbitmq" or settings.database is not None
    remote = [str(node) for node in engine.remote_nodes]
    if connects and remote and not engine.uses_tls:
        yield (
            f"RabbitMQ at {', '.join(remote)} is reached over a network without TLS: anyone on the "
            "path can read its password and the metadata, and drop or replay batches; set "
            "engine.tls = true, with the nodes' TLS port (usually 5671)"
        )
    if engine.kind == "rabbitmq" and (exposed := engine.unencrypted_management_urls()):
        yield (
            f"RabbitMQ's management API at {', '.join(exposed)} is reached over a network without "
            "TLS: anyone on the path can read the password; write https:// in "
            "engine.management_urls, with the API's TLS port (usually 15671)"
        )


def postgresql_warnings(settings: ServerSettings, environment: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning if PostgreSQL is reached over a network without verified TLS."""
    database = settings.database
    if database is None or database.local or database.verified:
        return
    how = "without TLS" if database.tls == "off" else "without verifying its certificate"
    ignored = [name for name in _LIBPQ_VARIABLES if environment.get(name)]
    yield (
        f"PostgreSQL at {database.where} is reached over a network {how}: anyone on the path can "
        'pose as the database, and read or change the catalog; set database.tls = "verify", '
        "and database.ca_cert_path unless the system trusts its CA"
        + (f" (the server ignores {' and '.join(ignored)})" if ignored else "")
    )
