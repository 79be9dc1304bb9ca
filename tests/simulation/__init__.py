"""Deterministic simulation of the queue: see README.md."""
