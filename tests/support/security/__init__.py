"""Certificates, keys and tokens for tests, and the tools of adversaries."""
