"""The first migration, from 2.0.0b3.

Like the later migrations, it creates or upgrades CipherMQ's tables to match the installed release.
Django runs a migration only once, so each change to the tables needs another migration like this.
"""

from django.db.migrations import Migration as BaseMigration

from ciphermq.django.tables import UpdateTables


class Migration(BaseMigration):
    """Creates CipherMQ's tables, or upgrades them if they already exist."""

    initial = True
    operations = (UpdateTables(),)
