"""The Inboxes in SQLite and PostgreSQL. They implement `receiving.inbox_base`.

An Inbox doesn't cache its look-ups during a transaction. That would save about 5 % of a backlog's
time, but a stale entry would repeat an effect.
"""
