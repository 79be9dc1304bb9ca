"""Integrates a service with Django, SQLAlchemy and Flask, on both SQLite and PostgreSQL."""
