"""A service's database in PostgreSQL. This package is imported only when needed, since the drivers
load slowly.
"""
