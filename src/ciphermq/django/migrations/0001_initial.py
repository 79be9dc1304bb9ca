"""Creates the tables of 2.0.0b3. Each later change to them needs another migration like this
one.
"""

from django.db.migrations import Migration as BaseMigration

from ciphermq.django.tables import UpdateTables


class Migration(BaseMigration):
    """Creates the tables, or takes over those that exist."""

    initial = True
    operations = (UpdateTables(),)
