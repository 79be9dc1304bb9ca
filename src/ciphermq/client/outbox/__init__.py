"""The Outbox: stores messages in the application's transaction, and its relay sends them.

Begin at `store.py`, and at `row_states.py` for the stored states of a row. `resending.py` decides
when a message is sent again, and `outcomes/` when the sender may forget it. `watched_rows.py` keeps
the messages that have no explicit `receipts`. `paused_rows.py` applies pause notices. `jobs.py`
shows and runs a waiting job, and `job_cancellation.py` cancels one.
"""
