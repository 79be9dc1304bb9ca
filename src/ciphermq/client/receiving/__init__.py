"""Receiving: consumes batches, opens them, delivers their messages and acks them.

Begin at `receive_loop.py`, the loop of all receivers. `receiver.py` gives messages to the
application, and `calls/` to handlers. `inbox_base.py` is the Inbox's interface, `receipts.py` sends
receipts, and `gaps.py` notices missing messages.
"""
