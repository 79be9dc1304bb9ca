"""Takes messages from a queue, calls a service's handler with them, and acks, releases or rejects
each message.
"""
