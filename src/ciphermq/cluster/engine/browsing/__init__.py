"""Looks at, purges and redrives the batches that wait in RabbitMQ.

A server's crash during a scan can reorder the scanned batches. Removing one dead letter moves the
rest of its batch to the end of the dead letters. A redrive continues even if its client times out.
It ends early once it has skipped about 16,000 batches that can't be redriven, or fewer if those are
scattered through the queue.
"""
