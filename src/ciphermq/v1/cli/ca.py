"""``ciphermq ca make``: the certificates of a CipherMQ 1.x deployment."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from ciphermq._common.clock import now_ms
from ciphermq.cli.common.options import JsonOption
from ciphermq.cli.common.output import print_json


def make(
    out: Annotated[Path, typer.Option("--out", help="A new directory.", show_default=False)],
    clients: Annotated[
        list[str] | None,
        typer.Argument(metavar="[NAME]...", help="Clients.", show_default=False),
    ] = None,
    host: Annotated[
        list[str] | None,
        typer.Option(
            help="Host names and addresses of the server; repeat it for more.  "
            "[default: localhost, 127.0.0.1, ::1]",
            show_default=False,
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Make the certificates of a CipherMQ 1.x deployment: authority, server, clients.

    Use this for `ciphermq sender`, `ciphermq receiver` and other 1.x clients. Otherwise use
    `ciphermq init`, which is safer.
    """
    from ciphermq.deployment import DEFAULT_HOSTS
    from ciphermq.v1 import certificates

    names = clients or []
    certificates.make(out, names, hosts=host or DEFAULT_HOSTS, now_ms=now_ms())
    files = [out / "ca.crt", out / "server.crt"]
    files += [out / certificates.CLIENTS / name / "client.crt" for name in names]
    if as_json:
        print_json({"directory": str(out), "certificates": [str(file) for file in files]})
        return
    print("Made, each with its key beside it (.key):")
    for file in files:
        print(f"  {file}")
    print(
        f"{out / 'ca.key'} is not encrypted, and anybody who has it can act as any client: move "
        "it to another machine."
    )
