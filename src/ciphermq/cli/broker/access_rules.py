"""``ciphermq access``: ask what the broker's access rules allow."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer

from ciphermq.cli.common.connecting import ask
from ciphermq.cli.common.connection_options import ConnectionOptions, with_administration
from ciphermq.cli.common.errors import REFUSED
from ciphermq.cli.common.options import JsonOption
from ciphermq.cli.common.output import printable, report


class ActionName(StrEnum):
    """The actions that an access rule can allow, as in `settings.access_rules.GrantedAction`."""

    PUBLISH = "publish"
    CONSUME = "consume"
    CONFIGURE = "configure"
    PURGE = "purge"
    PEEK = "peek"
    DEAD_LETTER = "dead-letter"
    ADMINISTER = "administer"


@with_administration
def check(
    access: ConnectionOptions,
    client: Annotated[str, typer.Argument(metavar="CLIENT", help="The client to ask about.")],
    action: Annotated[
        ActionName, typer.Argument(metavar="ACTION", help=f"One of {', '.join(ActionName)}.")
    ],
    wanted: Annotated[
        str, typer.Argument(metavar="OBJECT", help="queue:NAME, exchange:NAME or broker.")
    ],
    as_json: JsonOption = False,
) -> None:
    """Check whether a client may do something, and show the rule that allows or would allow it.

    The broker checks its current rules. The exit status is 0 if the action is allowed, and
    otherwise 3. A client may ask about itself, and an administrator about any client.
    """
    from ciphermq.errors import UsageError
    from ciphermq.protocol.cmq2 import frames
    from ciphermq.protocol.ids import check_client_id
    from ciphermq.server.settings.access_rules import parse_question

    # Check the arguments before asking the broker. The broker would refuse a mistyped argument too,
    # but a refusal has the same exit status as the answer "no".
    check_client_id(client)
    try:
        parse_question(action.value, wanted)
    except ValueError as error:
        raise UsageError(str(error)) from None
    found = ask(access, frames.CheckAccess, client=client, action=action.value, object=wanted)
    said = f"{'yes' if found['allowed'] else 'no'}: {found['reason']}"
    report(said, found, as_json=as_json)
    if found["rule"] and not as_json:
        print(printable(f"This rule would allow it: {found['rule']}"))
    if not found["allowed"]:
        raise typer.Exit(REFUSED)


group = typer.Typer(
    name="access", help="Ask what the broker's access rules allow.", no_args_is_help=True
)
group.callback()(lambda: None)  # else Typer replaces the group with its only command
group.command()(check)
