"""The payloads that an Outbox keeps after a failure or a receipt, so that it can resend them."""
