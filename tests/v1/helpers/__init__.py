"""Helpers that only the tests of CipherMQ 1.x use."""
