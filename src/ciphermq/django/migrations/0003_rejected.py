"""The migration of 2.0.0b5, the release that added the table of rejected messages."""

from django.db.migrations import Migration as BaseMigration

from ciphermq.django.tables import UpdateTables


class RejectedTable(BaseMigration):
    """Adds what the earlier migrations have not created."""

    dependencies = (("ciphermq", "0002_service"),)
    operations = (UpdateTables(),)


Migration = RejectedTable
"""The name that Django looks for."""
