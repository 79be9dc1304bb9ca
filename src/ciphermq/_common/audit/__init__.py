"""The audit trail: a record of who did what to a broker or proxy, which can't be rewritten
unnoticed.

`entries` defines the format, `trail` writes a trail, `verify` checks one, and `heads` stores the
heads that clients have received from their brokers. A *head* is the number and hash of a trail's
last entry.
"""
