"""Sending: gathers messages into batches, encrypts and publishes them, and awaits confirmation."""
