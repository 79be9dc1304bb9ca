"""``ciphermq health``: check whether a broker or proxy serves clients.

The command is for containers and scripts that have no key. `ciphermq.cli.quick_health` answers the
usual case before this module is imported.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlsplit

import typer

from ciphermq.cli.broker.server import ConfigOption
from ciphermq.cli.common import container
from ciphermq.cli.common.options import HomeOption, JsonOption, home_directory
from ciphermq.cli.common.output import print_json
from ciphermq.cli.common.values import DurationParser
from ciphermq.errors import ConfigError, ConnectFailed, Unavailable, UsageError

if TYPE_CHECKING:
    from pathlib import Path

    from ciphermq.server.settings.values import Address


def health(
    config: ConfigOption = None,
    home: HomeOption = None,
    url: Annotated[
        str | None,
        typer.Option(
            "--url",
            help="Ask this address instead of the broker of --config, such as a proxy's "
            "http://127.0.0.1:9419.",
            show_default=False,
        ),
    ] = None,
    live: Annotated[
        bool,
        typer.Option(
            "--live", help="Only check that the process answers, even if it is not ready."
        ),
    ] = False,
    timeout: Annotated[
        float,
        typer.Option(
            "--timeout",
            parser=DurationParser(min=0.1, forever=True),
            metavar="DURATION",
            help="How long to wait for the answer.",
        ),
    ] = 5.0,
    as_json: JsonOption = False,
) -> None:
    """Ask a broker or a proxy whether it serves clients. Needs no identity.

    The exit status is 0 if it serves clients, and 4 if it doesn't answer. The status is 3 if it
    answers that it is not ready: it is starting or draining, its disk is full, or its certificate
    has expired.
    """
    from http import HTTPStatus

    expected = None
    if url is None:
        path = config if config is not None else home_directory(home) / "server" / "config.toml"
        url, expected = _configured_addresses(path)
    status, answer = _ask(url, "live" if live else "ready", timeout, expected)
    if status != HTTPStatus.OK:
        raise Unavailable(f"{url} is not {'live' if live else 'ready'}: {answer}")
    if as_json:
        print_json({"url": url, "live": True, **({} if live else {"ready": True})})
    else:
        print(f"{url}: {'live (readiness was not checked)' if live else 'ready'}")


def _configured_addresses(path: Path) -> tuple[str, Address | None]:
    """Return the URL of a configured broker's HTTP server, and the address for its clients."""
    from ciphermq.server.settings import load_server_settings
    from ciphermq.server.settings.values import Address

    settings = load_server_settings(path, secrets=False)
    address, broker = settings.http.address, settings.server.address
    if address is None or not address.port:
        raise ConfigError(
            f"{path}: the health check needs the broker's HTTP port, but http.address is off or "
            "has port 0. Set a fixed port there, or give the address with --url"
        )
    where = Address(container.LOOPBACK_FOR_WILDCARD.get(address.host, address.host), address.port)
    is_known = broker.port and not container.is_for_development(path)
    return f"http://{where}", broker if is_known else None


def _ask(url: str, what: str, timeout: float, expected: Address | None) -> tuple[int, str]:
    """Request ``/health/WHAT`` from `url`, and return the response's status and text.

    Raises `ConnectFailed` if nothing answers, or if `expected` is given and the answer is not from
    the broker with that address.
    """
    from http.client import HTTPConnection, HTTPException, InvalidURL

    from ciphermq.http.origin import BROKER_HEADER
    from ciphermq.transport.sockets import connect_blocking

    try:
        parts = urlsplit(url)
        if parts.scheme != "http" or not parts.hostname:
            raise UsageError(f"--url {url}: it must be http://HOST:PORT")
        connection = HTTPConnection(parts.hostname, parts.port, timeout=timeout)
    except (ValueError, InvalidURL) as error:
        raise UsageError(f"--url {url}: it must be http://HOST:PORT ({error})") from None
    try:
        connection.sock = connect_blocking((connection.host, connection.port), timeout)
        connection.request("GET", f"/health/{what}")
        answer = connection.getresponse()
        sentence = answer.read(1024).decode(errors="replace").strip()
    except (OSError, UnicodeError, HTTPException) as error:
        reason = str(error) or type(error).__name__
        raise ConnectFailed(
            f"{url} doesn't answer ({reason}): check that the broker or proxy is running"
        ) from None
    finally:
        connection.close()
    broker = answer.getheader(BROKER_HEADER)
    if expected is not None and broker != str(expected):
        other = f"the broker on {broker}" if broker else "another program"
        raise ConnectFailed(
            f"{url} belongs to {other}, not to the broker on {expected}. Set http.address in this "
            "broker's configuration to a free port, and restart the broker"
        )
    return answer.status, sentence
