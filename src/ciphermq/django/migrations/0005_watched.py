"""The migration of 3.0.0, the release that added the table of an Outbox's watched rows."""

from django.db.migrations import Migration as BaseMigration

from ciphermq.django.tables import UpdateTables


class WatchedTable(BaseMigration):
    """Creates or upgrades CipherMQ's tables, in a database that has had the earlier migrations."""

    dependencies = (("ciphermq", "0004_claims"),)
    operations = (UpdateTables(),)


Migration = WatchedTable
"""Django loads a migration by the name `Migration`."""
