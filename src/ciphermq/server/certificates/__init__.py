"""Loads, reloads and watches the server's certificates and CRLs, and those of its clients."""
