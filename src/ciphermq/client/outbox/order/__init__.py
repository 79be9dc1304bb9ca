"""Ordering keys: decides which messages must wait for an earlier message with the same key."""
