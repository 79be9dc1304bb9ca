"""The cluster extension: servers share queues in RabbitMQ, and their settings in PostgreSQL."""
