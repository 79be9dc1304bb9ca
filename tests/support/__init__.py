"""Helpers that the tests of several folders share.

A helper that only one folder uses is in that folder, usually as `FOLDER.helpers`. So a test must
not write a module named like a folder, such as `service.py`, and import it into its own process.
"""
