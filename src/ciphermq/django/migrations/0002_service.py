"""The migration of 2.0.0b4, the release that added the table of `Service`."""

from django.db.migrations import Migration as BaseMigration

from ciphermq.django.tables import UpdateTables


class ServiceTables(BaseMigration):
    """Adds what the first migration has not created."""

    dependencies = (("ciphermq", "0001_initial"),)
    operations = (UpdateTables(),)


Migration = ServiceTables
"""The name that Django looks for."""
