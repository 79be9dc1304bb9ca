"""Claims: leases that keep two workers from handling the same message at the same time.

A handler with `transaction=False` holds no database lock while it runs, so a second delivery of its
message could start a second call. To prevent that, a call first takes a claim on its message: a row
that names the worker, and that expires unless the worker renews it. The transaction that records
the message as done also deletes the claim.
"""
