"""Clocks, disks and networks that a test controls."""
