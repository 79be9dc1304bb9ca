"""Decides whether a receiver accepts a delivered batch, and verifies and decrypts the batch."""
