"""Deterministic simulation of the queue: see docs/internals/simulation.md."""
