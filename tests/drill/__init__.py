"""Runs the example shop through outages and emergencies: see docs/internals/drill.md."""
