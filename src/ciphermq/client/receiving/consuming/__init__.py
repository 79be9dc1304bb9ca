"""Consumes a queue at the broker, and holds the sealed deliveries until they are settled."""
