"""`InlineBroker`: tests of services without a broker, an identity or a thread."""
