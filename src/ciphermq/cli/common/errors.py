"""The exit statuses of the commands, and their errors as one line of text or one JSON object.

====== =====================================================================================
0      done
1      another failure: not everything was done, or the reader of the output has ended
2      usage or configuration: fix the command line, the file, the identity
3      the broker refused
4      connection, TLS or protocol; or the hardware token is missing
5      trust: a key record, a certificate or a batch was refused
6      stored data: journal, catalog, Inbox or Outbox
130    interrupted by Ctrl-C
====== =====================================================================================
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import typer

from ciphermq import errors
from ciphermq._common import system
from ciphermq.cli.common.output import json_text, printable

OTHER: Final = 1
USAGE: Final = 2
REFUSED: Final = 3
CONNECTION: Final = 4
TRUST: Final = 5
STORED: Final = 6
INTERRUPTED: Final = 130

_STATUSES: Final[tuple[tuple[type[errors.CipherMQError], int], ...]] = (
    (errors.IdentityNotWritten, OTHER),
    (errors.StoreNotWritten, OTHER),
    (errors.UsageError, USAGE),
    (errors.ConfigError, USAGE),
    (errors.CertificateError, TRUST),
    (errors.IdentityError, USAGE),
    (errors.InboxError, STORED),
    # A missing hardware token may be plugged in again, so it gets a status on which a service
    # manager retries. A wrong PIN must not be retried, and gets status 2.
    (errors.TokenAway, CONNECTION),
    (errors.KeyServiceFailed, CONNECTION),
    (errors.Refused, REFUSED),
    (errors.TransportError, CONNECTION),
    (errors.RemoteProtocolError, CONNECTION),
    (errors.KeyRecordError, TRUST),
    # `BatchTooLarge` counts as a usage error, because it ends only a command that sends. If a
    # receiver finds a batch too large, the batch becomes a dead letter instead.
    (errors.BatchTooLarge, USAGE),
    (errors.BatchError, TRUST),
    (errors.ReceiverFault, TRUST),
    (errors.JournalError, STORED),
    (errors.CatalogError, STORED),
    (errors.AuditError, STORED),
    (errors.StoreError, STORED),
)
"""The exit status for each class of error. The first match counts, so subclasses come first."""


class Ending:
    """The exit status of a run, 0 until an error sets it."""

    def __init__(self) -> None:
        self.status = 0


def exit_status(error: errors.CipherMQError) -> int:
    """Return the exit status for `error`, from which a script can tell the kind of error."""
    return next((status for kind, status in _STATUSES if isinstance(error, kind)), OTHER)


def show_error(message: str, code: str, *, as_json: bool) -> None:
    """Print an error as one line on standard error."""
    if as_json:
        line = json_text({"error": code, "message": message})
    else:
        # The message may quote text from a broker or another client.
        line = printable(f"ciphermq: {' '.join(message.split())}")
    print(line, file=sys.stderr)


def _show_usage_error(error: typer.TyperException, *, as_json: bool) -> None:
    if type(error).__name__ == "NoArgsIsHelpError":  # typer doesn't export this class
        print(error.format_message())
        return
    # pydantic prefixes each ValueError with "Value error", and typer leaves that in some messages.
    message = error.format_message().rstrip(".").replace(": Value error, ", ": ")
    context: typer.Context | None = getattr(error, "ctx", None)
    command = context.command_path if context is not None else "ciphermq"
    see = " See" if message.endswith("?") else "; see"
    show_error(f"{message}{see} `{command} --help`", errors.UsageError.code, as_json=as_json)


@contextmanager
def ending(as_json: bool) -> Iterator[Ending]:
    """Turn any exception in the block into an exit status and, for an error, a printed line."""
    end = Ending()
    try:
        yield end
        sys.stdout.flush()
    except typer.Exit as request:
        end.status = request.exit_code
    except typer.Abort, KeyboardInterrupt:
        end.status = INTERRUPTED
    except typer.TyperException as error:
        _show_usage_error(error, as_json=as_json)
        end.status = error.exit_code
    except errors.CipherMQError as error:
        show_error(str(error), error.code, as_json=as_json)
        end.status = exit_status(error)
    except OSError as error:
        if system.is_broken_pipe(error):
            # Python flushes standard output again at its exit, which would fail on the closed pipe.
            os.dup2(system.open_path(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        else:
            where = f"{error.filename}: " if error.filename else ""
            show_error(f"{where}{error.strerror or error}", "system", as_json=as_json)
        end.status = OTHER
    except Exception as error:
        if os.environ.get("CIPHERMQ_DEBUG"):
            raise
        hint = "this is a defect in CipherMQ; set CIPHERMQ_DEBUG=1 for the traceback"
        show_error(f"{type(error).__name__}: {error} ({hint})", "internal", as_json=as_json)
        end.status = OTHER
