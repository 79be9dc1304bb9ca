"""Provides a server's logs, metrics, health checks and warnings to its operators."""
