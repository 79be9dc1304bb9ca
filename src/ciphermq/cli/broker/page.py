"""``ciphermq page``: print a link that logs an administrator in to the broker's web page."""

from __future__ import annotations

import sys
from typing import Annotated, Final

import typer

from ciphermq._common import limits
from ciphermq.cli.common.connecting import connected, load_identity
from ciphermq.cli.common.connection_options import ConnectionOptions, with_administration
from ciphermq.cli.common.loop import run
from ciphermq.cli.common.options import JsonOption
from ciphermq.cli.common.output import print_json

_LOOPBACK_HOSTS: Final = ("127.0.0.1", "[::1]", "::1", "localhost")
_ANYWHERE: Final = ("0.0.0.0", "[::]", "")  # noqa: S104  (to connect to, not to listen on)


@with_administration
def page(
    access: ConnectionOptions,
    base: Annotated[
        str | None,
        typer.Option(
            "--base",
            help="Where browsers find the page, if not at the broker's own address: such as "
            "https://queue.example.org/ for a reverse proxy.",
            show_default=False,
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Print a single-use link that logs a browser in to the broker's web page.

    Without a link the page is read-only, and open only on the broker's machine."""
    from ciphermq.protocol.cmq2 import frames
    from ciphermq.transport.address import parse_url

    identity = load_identity(access, administers=True)

    async def ask_for_link() -> dict[str, str]:
        async with connected(access, identity) as client:
            found: dict[str, str] = await client.ask(frames.Page)
            return found

    found = run(ask_for_link())
    host, _, port = found["address"].rpartition(":")
    broker = parse_url(access.url or identity.url)[0]
    if base is None:
        base = f"http://{broker if host in _ANYWHERE else host}:{port}/"
    url = f"{base.rstrip('/')}/#enter={found['token']}"
    if as_json:
        print_json({"url": url, "seconds": limits.HTTP_LINK_LIFETIME})
        return
    print(url)
    if host in _LOOPBACK_HOSTS and broker not in _LOOPBACK_HOSTS:
        print(
            f"ciphermq: the page is only on the broker's machine: bring it here with "
            f"`ssh -L {port}:127.0.0.1:{port} {broker}`, or open the link there",
            file=sys.stderr,
        )
