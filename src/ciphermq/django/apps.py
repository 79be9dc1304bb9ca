"""Connects the app to Django's signals."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from django.apps import AppConfig
from django.db import connections
from django.db.backends.signals import connection_created
from django.db.models.signals import post_migrate, pre_migrate

from ciphermq.django import cleanup, tables


class CipherMQConfig(AppConfig):
    """The configuration of CipherMQ's Django app, whose label is ``ciphermq``."""

    name = "ciphermq.django"
    label = tables.APP_LABEL
    verbose_name = "CipherMQ"

    def ready(self) -> None:
        # Django's test runner migrates just after it has switched to the test database. Close
        # CipherMQ's own database connections at that point, so that they reconnect to the test
        # database.
        pre_migrate.connect(cleanup.disconnect, sender=self)
        post_migrate.connect(tables.after_migrate, sender=self)
        connection_created.connect(cleanup.install)
        connection_created.connect(_prepare_sqlite)
        for connection in connections.all(initialized_only=True):
            cleanup.install(connection)


def _prepare_sqlite(connection: Any, **_: object) -> None:
    """Make Django's transactions wait for SQLite's write lock, if a service uses this file.

    A service does this for Django's connections itself, but a management command may never import
    the service's module.
    """
    if connection.vendor != "sqlite":
        return
    query = "SELECT 1 FROM sqlite_master WHERE name = 'ciphermq_service_schema'"
    # Ignore database errors here. If the database is unusable, the application's first query
    # reports that.
    with suppress(connection.Database.Error):
        if connection.connection.execute(query).fetchall():
            from ciphermq.service.sqlite import django_locking

            django_locking.prepare_connection(connection)
