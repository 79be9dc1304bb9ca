"""The broker's server: checks each client's requests, passes them to the engine, sends answers.

`server` creates, starts and stops all parts. Each connection gets a `session`, which passes frames
to `publishing` (incoming batches), `consuming` (outgoing batches) or `requests` (everything else).
`access` decides what a client may do, `key_directory` stores the clients' key records, and
`backpressure` stops reading from publishers when the disk is too slow.

`transient.py` passes on the batches that are never written to disk. `lost_names.py` guards the
names of a broker that has lost its data.
"""
