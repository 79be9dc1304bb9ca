"""Runs the example shop through outages and emergencies: see README.md."""
