"""Billing's settings. PostgreSQL's own variables name the database."""

import os

INSTALLED_APPS = ["billing", "ciphermq.django"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ.get("PGDATABASE", "billing"),
        "CONN_MAX_AGE": 600,  # otherwise each message opens a connection, as each request does
    }
}
