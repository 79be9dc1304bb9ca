"""The relay, which encrypts an Outbox's messages, sends them, and reads their receipts.

Begin at `active_relay.py`. `takeover.py` has a relay's start, `sealed_batches.py` its stored
batches, and `route_numbering.py` their sequence numbers. `relay_receipts.py` verifies receipts.
`parking.py` keeps distant jobs in the Outbox, and `follower_rows.py` sends a busy key's followers.

The relay's commit takes several statements. As one statement, it would lack the timeouts that
release a frozen relay's locks.
"""
