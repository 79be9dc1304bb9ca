"""Finds the Flask application in whose context a service works."""

from __future__ import annotations

import sys
from typing import Any

from ciphermq.errors import UsageError


def is_extension(value: object) -> bool:
    """Return whether `value` is Flask-SQLAlchemy's `db`."""
    return isinstance(value, getattr(sys.modules.get("flask_sqlalchemy"), "SQLAlchemy", ()))


def current() -> Any:
    """Return the application whose context is active, or None."""
    proxy = getattr(sys.modules.get("flask"), "current_app", None)
    return proxy._get_current_object() if proxy else None  # noqa: SLF001 - it is documented


def app_and_engine(extension: Any) -> tuple[Any, Any]:
    """Return the Flask application that Flask-SQLAlchemy's `db` should work with, and its engine.

    That is the current application if there is one, and otherwise the most recently created. A
    program normally creates only one application, and a test suite creates one after another.
    """
    # Flask-SQLAlchemy has no public way to list its applications.
    engines = getattr(extension, "_app_engines", {})
    if (app := current()) is not None and app.extensions.get("sqlalchemy") is extension:
        binds = extension.engines
    elif engines:
        app, binds = list(engines.items())[-1]
    else:
        raise UsageError(
            "Flask-SQLAlchemy 3 has no application for the service's `database`: run a module "
            "that has both `app = create_app()` and the service"
        )
    if None not in binds:
        raise UsageError("a service uses Flask's default database: set SQLALCHEMY_DATABASE_URI")
    return app, binds[None]
