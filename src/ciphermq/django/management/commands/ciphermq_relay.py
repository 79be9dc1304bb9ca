"""``manage.py ciphermq_relay``: sends the messages in the project's Outbox to the broker."""

from __future__ import annotations

from argparse import ArgumentParser
from importlib import import_module
from pkgutil import resolve_name
from traceback import extract_tb
from typing import Any, Final

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError
from django.utils.module_loading import autodiscover_modules

from ciphermq.client.outbox.base import store_of
from ciphermq.client.outbox.postgres.postgres_outbox import PostgresOutbox
from ciphermq.client.outbox.postgres.postgres_store import OUTBOXES, PostgresOutboxStore
from ciphermq.client.relay_program import run_relay
from ciphermq.errors import CipherMQError

_EXAMPLE: Final = "shop.tasks.ShopTask.outbox"


class RelayCommand(BaseCommand):
    """The command that finds the project's Outbox and sends its messages to the broker."""

    help = "Send the messages of the project's Outbox, until SIGTERM or Ctrl-C."
    # Skip Django's system checks. Some of them need the database, and if that is down this command
    # should wait for it instead of failing.
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "outbox",
            nargs="?",
            help=f"The dotted path of a PostgresOutbox, such as {_EXAMPLE}. Default: the only one.",
        )
        parser.add_argument("--url", help="The broker. Default: CIPHERMQ_URL, or the identity's.")
        parser.add_argument("--http", metavar="HOST:PORT", help="Serve health checks and metrics.")

    def handle(self, *, outbox: str | None, url: str | None, http: str | None, **_: Any) -> None:
        try:
            run_relay(store_of(_named(outbox)) if outbox else _only_outbox(), url=url, http=http)
        except CipherMQError as error:
            raise CommandError(str(error)) from error


Command = RelayCommand
"""Django loads a management command by the name `Command`."""


def _named(path: str) -> PostgresOutbox:
    try:
        found = resolve_name(path)
    except (ImportError, AttributeError, ValueError) as error:
        if any(frame.name == "<module>" for frame in extract_tb(error.__traceback__)):
            raise  # the error is in the project's own module, so show its traceback
        raise CommandError(f"{path} can't be imported: {error}") from error
    if not isinstance(found, PostgresOutbox):
        raise CommandError(f"{path} is not a PostgresOutbox: give a path such as {_EXAMPLE}")
    return found


def _only_outbox() -> PostgresOutboxStore:
    """Import the project's usual modules, and return the only Outbox that they define.

    A new Outbox object for the same database would not do, because the project's own object has the
    identity and the settings for receipts.
    """
    autodiscover_modules("tasks", "outbox")
    if urls := getattr(settings, "ROOT_URLCONF", None):
        import_module(urls)
    # Several modules may each create an object for the same Outbox, so count objects with equal
    # settings as one.
    alike = {(id(one.database), one.identity, one.receipts): one for one in OUTBOXES}
    found = list(alike.values())
    if not found:
        raise CommandError(
            "the project's models, views and modules `tasks` and `outbox` have no PostgresOutbox: "
            f"name it by a path such as {_EXAMPLE}"
        )
    if len(found) > 1:
        raise CommandError(
            f"the project's models, views and modules `tasks` and `outbox` have {len(found)} "
            "PostgresOutbox objects that differ in database, identity or receipts: "
            f"name the one to relay by a path such as {_EXAMPLE}"
        )
    return found[0]
