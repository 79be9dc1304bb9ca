"""Helpers that only the proxy's tests use."""
