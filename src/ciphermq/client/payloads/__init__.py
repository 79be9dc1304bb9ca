"""Payloads that are larger than a batch: they are sent, and received, in chunks."""
