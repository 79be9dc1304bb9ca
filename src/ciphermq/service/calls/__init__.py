"""The way from a queue to a handler: its worker, its calls, and how each message is settled."""
