"""The relay, which encrypts an Outbox's messages, sends them, and reads their receipts."""
