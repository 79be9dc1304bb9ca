"""Helpers that only the server's tests use."""
