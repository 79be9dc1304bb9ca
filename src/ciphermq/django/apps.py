"""Connects the app to Django's signals."""

from __future__ import annotations

from django.apps import AppConfig
from django.db import connections
from django.db.backends.signals import connection_created
from django.db.models.signals import post_migrate, pre_migrate

from ciphermq.django import cleanup, tables


class CipherMQConfig(AppConfig):
    """The app, whose label is ``ciphermq``."""

    name = "ciphermq.django"
    label = tables.APP_LABEL
    verbose_name = "CipherMQ"

    def ready(self) -> None:
        # The test runner migrates after it has switched to the test database.
        pre_migrate.connect(cleanup.disconnect, sender=self)
        post_migrate.connect(tables.after_migrate, sender=self)
        connection_created.connect(cleanup.install)
        for connection in connections.all(initialized_only=True):
            cleanup.install(connection)
