"""Helpers that only the tests of `Service` use."""
