"""A service's database in PostgreSQL. It is imported only when needed, since its drivers load
slowly.
"""
