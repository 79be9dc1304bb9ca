"""The migration of 2.0.0b5, the release that added the table of rejected messages."""

from django.db.migrations import Migration as BaseMigration

from ciphermq.django.tables import UpdateTables


class RejectedTable(BaseMigration):
    """Creates or upgrades CipherMQ's tables, in a database that has had the earlier migrations."""

    dependencies = (("ciphermq", "0002_service"),)
    operations = (UpdateTables(),)


Migration = RejectedTable
"""Django loads a migration by the name `Migration`."""
