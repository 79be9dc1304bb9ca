"""The options of the commands that connect to a broker, and the connection itself."""

from __future__ import annotations

import functools
import inspect
import logging
import math
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple

import typer

import ciphermq
from ciphermq._common import limits
from ciphermq._common.clock import now_ms
from ciphermq.cli.common import passphrases, tokens
from ciphermq.cli.common.options import (
    AdministratorOption,
    HomeOption,
    IdentityOption,
    PassphraseFileOption,
    UrlOption,
    home_directory,
    run,
)
from ciphermq.cli.common.output import printable
from ciphermq.cli.common.tokens import PinFileOption
from ciphermq.cli.common.values import DurationParser
from ciphermq.errors import CipherMQError

if TYPE_CHECKING:
    from ciphermq.client import Client
    from ciphermq.client.identity.identity import Identity
    from ciphermq.protocol.cmq2.frames import Request


_DEFAULT_TIMEOUT: Final = 30.0

TimeoutOption = Annotated[
    float,
    typer.Option(
        "--timeout",
        parser=DurationParser(min=0.1, forever=True),
        metavar="DURATION",
        help="Longest wait for the broker's answer.",
    ),
]
BrokerWaitOption = Annotated[
    float | None,
    typer.Option(
        "--wait-for-broker",
        parser=DurationParser(min=0, forever=True),
        metavar="DURATION",
        help="Longest wait for a broker that can't be reached; 0: none.",
        show_default=False,
    ),
]


class ConnectionOptions(NamedTuple):
    """The identity and the broker that the options name."""

    identity: str | None
    url: str | None
    home: Path | None
    passphrase_file: Path | None
    timeout: float
    pin_file: Path | None = None


def _access(
    *,
    identity: IdentityOption = None,
    url: UrlOption = None,
    home: HomeOption = None,
    passphrase_file: PassphraseFileOption = None,
    pin_file: PinFileOption = None,
    timeout: TimeoutOption = _DEFAULT_TIMEOUT,
) -> ConnectionOptions:
    return ConnectionOptions(identity, url, home, passphrase_file, timeout, pin_file)


def with_access(
    command: Callable[..., None], *, identity: Any = IdentityOption
) -> Callable[..., None]:
    """Add the connection options to `command`, which gets them as its first parameter, a
    `ConnectionOptions`."""
    signature = inspect.signature(command, eval_str=True)
    own = list(signature.parameters.values())[1:]
    options = dict(inspect.signature(_access, eval_str=True).parameters)
    options["identity"] = options["identity"].replace(annotation=identity)

    @functools.wraps(command)
    def wrapper(**given: Any) -> None:
        access = _access(**{name: given.pop(name) for name in options})
        command(access, **given)

    keyword = inspect.Parameter.KEYWORD_ONLY
    wrapper.__signature__ = signature.replace(  # type: ignore[attr-defined]
        parameters=[*(each.replace(kind=keyword) for each in own), *options.values()]
    )
    return wrapper


def with_administration(command: Callable[..., None]) -> Callable[..., None]:
    """Like `with_access`, but the command uses the administrator's identity by default."""
    return with_access(command, identity=AdministratorOption)


def load_identity(access: ConnectionOptions, *, administers: bool = False) -> Identity:
    """Open the selected identity and its keys; what expires soon is printed to standard error.

    With `administers`, the default is the administrator's identity, if it is on this machine.
    """
    from ciphermq.client.identity import files
    from ciphermq.client.identity.files import WRAPPED
    from ciphermq.client.identity.identity import Identity
    from ciphermq.deployment import ADMINISTRATOR

    home = home_directory(access.home)
    selector = access.identity
    if selector is None and administers and (home / ADMINISTRATOR).is_dir():
        selector = ADMINISTRATOR
    path = files.find(selector, home)
    encrypted = (path / WRAPPED).exists()
    pin = tokens.identity_pin(path, access.pin_file)
    identity = passphrases.unlock(
        access.passphrase_file,
        f"the identity {path.name!r}",
        lambda phrase: Identity.load(path, phrase, pin=pin),
        needed=encrypted,
    )
    for warning in identity.warnings(now_ms()):
        print(f"ciphermq: warning: {warning}", file=sys.stderr)
    identity.told = True
    return identity


@asynccontextmanager
async def connected(
    access: ConnectionOptions, identity: Identity, *, wait: float = 0.0
) -> AsyncIterator[Client]:
    """Connect to the broker as `identity`; the connection is closed when the block ends.

    If the broker can't be reached, the command tries for `wait` seconds. If the connection is lost
    later, it tries without a limit. Both are reported on standard error.
    """
    with shown():
        client = await _connect(access, identity, wait)
        try:
            yield client
        except BaseException as error:
            await client.close(error)
            raise
        await client.close()


async def _connect(access: ConnectionOptions, identity: Identity, wait: float) -> Client:
    from ciphermq.client.connection.reconnect import is_unreachable

    connect = functools.partial(
        ciphermq.connect,
        access.url,
        identity=identity,
        connect_timeout=min(limits.CONNECT_TIMEOUT, access.timeout),
        request_timeout=access.timeout,
    )
    try:
        return await connect()
    except CipherMQError as error:
        if not wait or not is_unreachable(error):
            raise
        most = "" if math.isinf(wait) else f", {wait:g} s at most"
        say(f"waiting for the broker{most}: {error}")
    client = await connect(wait=wait)
    say("connected to the broker")
    return client


def ask(access: ConnectionOptions, kind: type[Request], **members: Any) -> Any:
    """Send a request of `kind` and return the broker's answer; a refusal is raised.

    The default is the administrator's identity, if it is on this machine.
    """
    identity = load_identity(access, administers=True)

    async def question() -> Any:
        async with connected(access, identity) as client:
            return await client.ask(kind, **members)

    return run(question())


def list_rows(access: ConnectionOptions, what: str, prefix: str = "") -> list[dict[str, Any]]:
    """All rows of one of the broker's lists whose names begin with `prefix`."""
    identity = load_identity(access, administers=True)

    async def collect() -> list[dict[str, Any]]:
        async with connected(access, identity) as client:
            return [row async for row in client.rows(what, prefix)]

    return run(collect())


# The client logs these events, but a command has no log. So their text is printed, with the reason.


_LOGGERS: Final = ("ciphermq.client.token", "ciphermq.client.connection")


class _Shown(logging.Handler):
    """Prints a log record to standard error like the command's other messages."""

    def emit(self, record: logging.LogRecord) -> None:
        from ciphermq._common.telemetry.record import RECORD_FIELDS

        event, fields = getattr(record, RECORD_FIELDS)
        reason = f": {fields['reason']}" if "reason" in fields else ""
        say(f"{event}{reason}")


@contextmanager
def shown() -> Iterator[None]:
    """Within the block, print when the client waits for a token or the broker, and when that is
    back: nothing else would explain why the command has stopped."""
    handler = _Shown()
    loggers = [logging.getLogger(name) for name in _LOGGERS]
    former = [logger.level for logger in loggers]
    for logger in loggers:
        logger.setLevel(logging.INFO)
        logger.addHandler(handler)
    try:
        yield
    finally:
        for logger, level in zip(loggers, former, strict=True):
            logger.removeHandler(handler)
            logger.setLevel(level)


def say(words: str) -> None:
    """Print a line to standard error. It may quote text from a broker."""
    # Sending and receiving must go on when standard error has no reader any more.
    with suppress(OSError):
        print(printable(f"ciphermq: {words}"), file=sys.stderr, flush=True)
