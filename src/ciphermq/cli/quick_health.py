"""A shortcut for ``ciphermq health``, which a container's engine runs every few seconds.

Nearly all of that command's time goes into importing the parser and the broker's settings. This
module imports neither, and handles only the usual case: the addresses are written plainly, and the
right broker answers that it is ready. In every other case the whole command runs, and decides.
"""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import Final

import tomli

from ciphermq.cli.common import container

_DEFAULT_HTTP_ADDRESS: Final = "127.0.0.1:7480"
_BROKER_HEADER: Final = b"CipherMQ-Broker: "
_TIMEOUT: Final = 1.0
"""Seconds to wait for the broker. A slower broker is asked again by the whole command."""

_MAX_ANSWER: Final = 4096


def ready_url() -> str | None:
    """Return the URL at which the broker of ``CIPHERMQ_HOME`` says it is ready, or else None."""
    try:
        config = Path(os.environ["CIPHERMQ_HOME"], "server", "config.toml")
        values = tomli.loads(config.read_bytes().decode("utf-8-sig"))
        broker = _address(values, "server")
        host, port = (_address(values, "http") or _DEFAULT_HTTP_ADDRESS).rsplit(":", 1)
        host = container.LOOPBACK_FOR_WILDCARD.get(host.strip("[]"), host.strip("[]"))
        lines = _ask(host, int(port))
    except LookupError, OSError, OverflowError, RecursionError, ValueError:
        return None
    # Two brokers on one machine may want the same HTTP port, so check which one has answered.
    is_ours = _BROKER_HEADER + os.fsencode(broker) in lines or container.is_for_development(config)
    if not (lines[0].startswith(b"HTTP/1.1 200 ") and is_ours):
        return None
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


def _address(values: dict[str, object], section: str) -> str:
    """Return the section's address from the environment or the file, or "" if neither has one.

    Raises `ValueError` if the address is given in a way that only the settings' loader knows.
    """
    prefix = f"CIPHERMQ_{section.upper()}"
    variable = f"{prefix}__ADDRESS"
    if any(name.upper() in (prefix, variable) and name != variable for name in os.environ):
        raise ValueError(section)
    keys = values.get(section, {})
    if not isinstance(keys, dict) or not all(name.islower() for name in (*values, *keys)):
        raise ValueError(section)
    address: object = os.environ[variable] if variable in os.environ else keys.get("address")
    if address is None:
        return ""
    if not isinstance(address, str) or not address:
        raise ValueError(section)
    return address


def _ask(host: str, port: int) -> list[bytes]:
    """Ask for the broker's readiness, and return the lines of its answer."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as connection:
        connection.settimeout(_TIMEOUT)
        connection.connect((host, port))
        connection.sendall(
            b"GET /health/ready HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
        )
        return connection.recv(_MAX_ANSWER).split(b"\r\n")
