"""The payloads that an Outbox retains after a failure or a receipt, so that it can resend them."""
