"""A service's database in PostgreSQL. This package is imported only when needed, since the drivers
load slowly.

Commits are synchronous. Asynchronous commits would need a barrier before each ack.
"""
