"""The formats that are sent and stored: the envelope, signed records and cmq/2. Does no I/O.

`envelope.py` has the sealed format, and `cmq2/frames.py` the frames between client and broker.
`retry_policy.py` decides when a message is retried or rejected. `numbering.py` has the numbers that
reveal gaps, and `followers.py` defines a busy key's followers.
"""
