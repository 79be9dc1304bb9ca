"""Order by key: which of an Outbox's messages must wait for an earlier message of their key."""
