"""A server's connections to the nodes of RabbitMQ."""
