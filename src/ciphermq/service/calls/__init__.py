"""Takes messages from a queue to a service's handler: the worker, the calls, and the
settlements.
"""
