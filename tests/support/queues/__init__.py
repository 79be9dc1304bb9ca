"""Brokers, clients and services for tests, and the conformance suites of engines."""
