"""Calls the handlers of `Receiver.run`, and turns each call's outcome into a settlement.

A `call.HandlerCall` is the record of one call. The `scheduler` creates these records, and workers
make the calls: `handler_tasks` in tasks, and `client.sync.handler_threads` in threads.

`deadline.py` has a call's deadline, `shared_transactions.py` the calls that share a transaction,
and `series.py` the calls for a busy key's followers.
"""
