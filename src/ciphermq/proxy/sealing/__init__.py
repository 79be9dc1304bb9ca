"""Encrypts the messages that clients publish, and decrypts those that they consume.

A proxy imports this package only if message encryption is configured.
"""
