"""What a service does with Django, SQLAlchemy and Flask, on SQLite and on PostgreSQL alike."""
