"""Helpers that every package can import: clocks, files, threads, logging, HTTP, the audit trail."""
