"""Integrates a service with Django, SQLAlchemy and Flask, on both SQLite and PostgreSQL.

`sessions.py` keeps a handler from ending its transaction early, and `call_locks.py` deals with the
locks that a call leaves.
"""
