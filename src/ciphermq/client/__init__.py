"""The client library: connecting, sending and receiving, and the Inbox and the Outbox.

Begin at `client.py`, which has what `ciphermq.connect` returns. `administration.py` has the
requests on queues and exchanges, and `replies.py` has requests with replies. `groups.py` does what
a group's owner does. `maintenance_jobs.py` runs at a client's start and every hour, and
`key_registration.py` registers the client's key record.
"""
