"""Benchmarks, one module for each topic: ``python -m bench [TOPIC…] [--json]``."""
