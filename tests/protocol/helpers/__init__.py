"""Helpers that only the protocol's tests use."""
