"""Helpers that only the tests of the whole system use."""
