"""Helpers that only the cluster's tests use."""
