"""An operator's repairs of an Outbox: cancel messages, forget failed ones, resend lost ones."""
