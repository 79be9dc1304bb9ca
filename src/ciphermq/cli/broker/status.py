"""``ciphermq status`` and ``ciphermq trace``."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Annotated, Any

import typer

from ciphermq.cli.common.connecting import (
    ConnectionOptions,
    ask,
    connected,
    list_rows,
    load_identity,
    with_administration,
)
from ciphermq.cli.common.identities import describe
from ciphermq.cli.common.options import JsonOption, home_directory, run
from ciphermq.cli.common.output import moment, print_fields, print_json, print_table, printable
from ciphermq.cli.identities.ca import warnings_of
from ciphermq.errors import CipherMQError, NotFound, UsageError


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

    Warnings go to standard error: certificates and revocation lists that end soon, on the
    broker or in the deployment directory here, and the command that renews them."""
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
    for sentence in dict.fromkeys([*warnings, *_ending_here(access)]):
        print(f"ciphermq: warning: {printable(sentence)}", file=sys.stderr)
    if as_json:
        print_json(parts)
        return
    parts.pop("warnings", None)
    for number, (part, counters) in enumerate(parts.items()):
        print(f"{'' if number == 0 else chr(10)}{part}")
        _print_counters(counters)


def _ending_here(access: ConnectionOptions) -> list[str]:
    """Warnings about what expires soon in the deployment, as far as it is on this machine."""
    from ciphermq.deployment import ADMINISTRATOR, Deployment

    deployment = Deployment(home_directory(access.home))
    found = []
    with suppress(CipherMQError):  # the authority may be on another machine, as it should
        found += warnings_of(deployment, deployment.authority().revocation_list())
    for path in deployment.identity_directories():
        if path.name == (access.identity or ADMINISTRATOR):
            continue  # its warnings were printed when its keys were opened
        try:
            found += describe(path)["warnings"]
        except CipherMQError as error:
            found.append(str(error))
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


@with_administration
def trace(
    access: ConnectionOptions,
    message: Annotated[
        str, typer.Argument(metavar="MESSAGE_ID", help="A message's id, or its batch's.")
    ],
    as_json: JsonOption = False,
) -> None:
    """Show what became of a message's batch: published, delivered, acknowledged, dead.

    The broker keeps this for some days, for each batch, without content. A message of CipherMQ
    1.x has its own row and id (the header `message_id` where it was received).
    """
    from ciphermq.protocol.ids import batch_of
    from ciphermq.protocol.v1_format import is_message_id

    if not is_message_id(message):
        raise UsageError(f"{message!r} is not a message id: those have no white space")
    identity = load_identity(access, administers=True)

    async def work() -> dict[str, Any] | None:
        async with connected(access, identity) as client:
            return await client.trace(message)

    found = run(work())
    if found is None:
        raise NotFound(
            f"the broker has no record of {message}: it was never published there, it is too old, "
            "or this identity may not see it"
        )
    if batch_of(message) is not None and "message_id" not in found:
        found = _batch(message, found)
    if as_json:
        print_json(found)
    else:
        print_fields({name.replace("_", " "): value for name, value in found.items()})


def _batch(message: str, found: dict[str, Any]) -> dict[str, Any]:
    """A batch's row with ids and times formatted for people."""
    from ciphermq.protocol.ids import message_id, parse_message_id

    batch_id, index = parse_message_id(message)
    row = found | {"batch_id": message_id(batch_id, 0), "index": index}
    for name in [name for name in row if name.endswith("_ms")]:
        row[name.removesuffix("_ms")] = moment(row.pop(name))
    return row
