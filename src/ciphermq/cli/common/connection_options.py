"""The options of the commands that connect to a broker."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import typer

from ciphermq.cli.common import unused_options
from ciphermq.cli.common.options import (
    AdministratorOption,
    HomeOption,
    IdentityOption,
    PassphraseFileOption,
    UrlOption,
)
from ciphermq.cli.common.tokens import PinFileOption
from ciphermq.cli.common.values import DurationParser

DEFAULT_TIMEOUT: Final = 30.0

TimeoutOption = Annotated[
    float,
    typer.Option(
        "--timeout",
        parser=DurationParser(min=0.1, forever=True),
        metavar="DURATION",
        help="How long to wait for the broker's answer.",
    ),
]
BrokerWaitOption = Annotated[
    float | None,
    typer.Option(
        "--wait-for-broker",
        parser=DurationParser(min=0, forever=True),
        metavar="DURATION",
        help="How long to wait for a broker that can't be reached. With 0, fail at once.",
        show_default=False,
    ),
]


class ConnectionOptions(NamedTuple):
    """The command-line options that say which broker to connect to, and with which identity."""

    identity: str | None
    url: str | None
    home: Path | None
    passphrase_file: Path | None
    timeout: float
    pin_file: Path | None = None


def _connection_options(
    *,
    identity: IdentityOption = None,
    url: UrlOption = None,
    home: HomeOption = None,
    passphrase_file: PassphraseFileOption = None,
    pin_file: PinFileOption = None,
    timeout: TimeoutOption = DEFAULT_TIMEOUT,
) -> ConnectionOptions:
    return ConnectionOptions(identity, url, home, passphrase_file, timeout, pin_file)


def with_access(
    command: Callable[..., None], *, identity: Any = IdentityOption
) -> Callable[..., None]:
    """Add the connection options to `command`.

    The command receives the options in its first parameter, as one `ConnectionOptions`.
    """
    signature = inspect.signature(command, eval_str=True)
    own = list(signature.parameters.values())[1:]
    options = dict(inspect.signature(_connection_options, eval_str=True).parameters)
    options["identity"] = options["identity"].replace(annotation=identity)

    @functools.wraps(command)
    def wrapper(**given: Any) -> None:
        access = _connection_options(**{name: given.pop(name) for name in options})
        secrets = {"--passphrase-file": access.passphrase_file, "--pin-file": access.pin_file}
        with unused_options.warning_unless_keys_are_opened(secrets):
            command(access, **given)

    keyword = inspect.Parameter.KEYWORD_ONLY
    wrapper.__signature__ = signature.replace(  # type: ignore[attr-defined]
        parameters=[*(each.replace(kind=keyword) for each in own), *options.values()]
    )
    return wrapper


def with_administration(command: Callable[..., None]) -> Callable[..., None]:
    """Like `with_access`, but the command uses the administrator's identity by default."""
    return with_access(command, identity=AdministratorOption)
