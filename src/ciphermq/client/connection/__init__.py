"""The client's connection to the broker: opening it, keeping it alive and replacing it."""
