"""Loads and reloads the server's certificates and CRLs, and tracks when certificates expire."""
