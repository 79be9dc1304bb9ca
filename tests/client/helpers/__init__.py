"""Helpers that only the client's tests use."""
