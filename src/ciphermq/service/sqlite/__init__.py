"""A service's database in SQLite.

Each handler's commit is synced. One sync for several commits would save a fifth of a backlog's
time, but other readers could see an effect that a power cut undoes.
"""
