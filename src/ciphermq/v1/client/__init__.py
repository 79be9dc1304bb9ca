"""Lets a `cmq/2` client exchange messages with clients of CipherMQ 1.x."""
