"""Extension: several servers share their queues in a RabbitMQ cluster, and PostgreSQL."""
