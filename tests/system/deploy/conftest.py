"""The RabbitMQ nodes that a proxy has behind it."""

from support.rabbit.rabbitmq import rabbitmq, rabbitmq_shared

__all__ = ["rabbitmq", "rabbitmq_shared"]
