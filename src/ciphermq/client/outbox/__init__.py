"""The Outbox: stores messages in the application's transaction, and its relay sends them."""
