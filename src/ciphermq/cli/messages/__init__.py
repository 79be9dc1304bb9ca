"""The commands for messages: ``send``, ``receive``, ``request``, ``run`` and ``outbox``."""
