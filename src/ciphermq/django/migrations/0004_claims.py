"""The migration of 2.0.0b6, the release that added the table of claims."""

from django.db.migrations import Migration as BaseMigration

from ciphermq.django.tables import UpdateTables


class ClaimsTable(BaseMigration):
    """Creates or upgrades CipherMQ's tables, in a database that has had the earlier migrations."""

    dependencies = (("ciphermq", "0003_rejected"),)
    operations = (UpdateTables(),)


Migration = ClaimsTable
"""Django loads a migration by the name `Migration`."""
