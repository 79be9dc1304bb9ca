"""The conformance suite for changes of keys. `conformance.py` describes it."""
