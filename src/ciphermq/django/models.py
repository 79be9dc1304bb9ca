"""This module is empty, because CipherMQ's tables have no models.

It must exist all the same, because Django sends migration signals only to apps that have a `models`
module.
"""
