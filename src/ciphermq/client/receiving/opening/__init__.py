"""Decides whether a receiver accepts a delivered batch, and verifies and decrypts the batch.

`acceptance.py` and `sender_gate.py` decide which senders, routes and sizes a receiver accepts.
`unseal.py` opens the batch.
"""
