"""Sending: gathers messages into batches, encrypts and publishes them, and awaits confirmation.

`sender.py` collects what the application sends while earlier batches are in flight, and
`publisher.py` keeps each batch until it is confirmed. `streams.py` numbers the messages, and
`crl_forwarding.py` passes newer CRLs to the broker.
"""
