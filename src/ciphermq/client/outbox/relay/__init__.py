"""The relay, which seals an Outbox's messages, sends them, and reads their receipts."""
