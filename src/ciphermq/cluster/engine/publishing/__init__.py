"""Publishes batches to RabbitMQ, in their order, at once or after a delay."""
