"""Faults that CipherMQ once had, put back one at a time to show that the simulation finds them."""
