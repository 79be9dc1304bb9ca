"""The migration of 2.0.0b3. Like the later ones, it brings the tables up to the installed release.

Django runs a migration only once, so each change to the tables needs another one like this.
"""

from django.db.migrations import Migration as BaseMigration

from ciphermq.django.tables import UpdateTables


class Migration(BaseMigration):
    """Creates the tables, or takes over those that exist."""

    initial = True
    operations = (UpdateTables(),)
