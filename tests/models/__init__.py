"""Symbolic models of the sealed formats, for Verifpal. `make models` runs them."""
