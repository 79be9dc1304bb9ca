"""Takes messages from a queue, calls a service's handler with them, and acks, releases or rejects
each message.

`worker.py` consumes the queue, `handler_calls.py` makes a call, and `call_records.py` records its
failure. `shared_calls.py` serves a handler's `batch`. `claimed_calls.py` serves a handler with
`transaction=False`, and `job_window.py` its backlog of quick jobs. `progress.py` sends pause
notices.
"""
