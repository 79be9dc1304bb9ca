"""The migration of 2.0.0b4, the release that added the table of `Service`."""

from django.db.migrations import Migration as BaseMigration

from ciphermq.django.tables import UpdateTables


class ServiceTables(BaseMigration):
    """Creates or upgrades CipherMQ's tables, in a database that has had the first migration."""

    dependencies = (("ciphermq", "0001_initial"),)
    operations = (UpdateTables(),)


Migration = ServiceTables
"""Django loads a migration by the name `Migration`."""
