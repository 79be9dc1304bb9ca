"""RabbitMQ nodes, AMQP peers and the proxy between them."""
