"""``ciphermq status``: a broker's counters, connections and consumers."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Annotated, Any

import typer

from ciphermq.cli.common.connecting import ask, list_rows
from ciphermq.cli.common.connection_options import ConnectionOptions, with_administration
from ciphermq.cli.common.identities import describe
from ciphermq.cli.common.options import JsonOption, home_directory
from ciphermq.cli.common.output import moment, print_fields, print_json, print_table, printable
from ciphermq.cli.identities.ca import warnings_of
from ciphermq.errors import CipherMQError


@with_administration
def status(
    access: ConnectionOptions,
    connections: Annotated[
        bool, typer.Option("--connections", help="Show the connections instead.")
    ] = False,
    consumers: Annotated[
        bool, typer.Option("--consumers", help="Show the consumers instead.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Show the broker's counters: server, engine, journal, catalog and log.

    The command also warns on standard error of certificates and CRLs that expire soon, and says how
    to renew them. The check covers the broker and the local deployment directory.
    """
    from ciphermq.protocol.cmq2 import frames

    if connections or consumers:
        rows = list_rows(access, "connections" if connections else "consumers")
        if as_json:
            print_json(rows)
        else:
            _print_rows(rows)
        return
    parts = ask(access, frames.Status)
    warnings = [str(sentence) for sentence in parts.get("warnings", {}).values()]
    for sentence in dict.fromkeys([*warnings, *_local_expiry_warnings(access)]):
        print(f"ciphermq: warning: {printable(sentence)}", file=sys.stderr)
    if as_json:
        print_json(parts)
        return
    parts.pop("warnings", None)
    for number, (part, counters) in enumerate(parts.items()):
        print(f"{'' if number == 0 else chr(10)}{part}")
        _print_counters(counters)


def _local_expiry_warnings(access: ConnectionOptions) -> list[str]:
    """Return warnings about what expires soon, for the deployment's parts on this machine."""
    from ciphermq.deployment import ADMINISTRATOR, Deployment

    deployment = Deployment(home_directory(access.home))
    found = []
    with suppress(CipherMQError):  # the CA is often on another machine
        found += warnings_of(deployment, deployment.authority().revocation_list())
    for path in deployment.identity_directories():
        if path.name == (access.identity or ADMINISTRATOR):
            continue  # this is the command's own identity, whose warnings were already printed
        try:
            about = describe(path)
        except CipherMQError as error:
            found.append(str(error))
        else:
            # `ciphermq identity mount --state` moves an identity's decryption keys away. The copy
            # that stays behind without them is no longer used, so its warnings don't matter.
            found += about["warnings"] if about["sealing_keys"] else []
    return found


def _print_counters(counters: dict[str, Any]) -> None:
    print_fields(
        {
            f"  {name.replace('_', ' ')}": round(value, 3) if isinstance(value, float) else value
            for name, value in counters.items()
        }
    )


def _print_rows(rows: list[dict[str, Any]]) -> None:
    for row in rows:
        if "since_ms" in row:
            row["since"] = moment(row.pop("since_ms"))
    columns = list(rows[0]) if rows else ["client"]
    print_table([column.replace("_", " ") for column in columns], [[*row.values()] for row in rows])
