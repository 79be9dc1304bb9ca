"""Receiving: consumes batches, opens them, delivers their messages and acks them."""
