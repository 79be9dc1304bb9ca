"""Signed keys and messages, with which the server can neither read nor forge messages of 1.x."""
