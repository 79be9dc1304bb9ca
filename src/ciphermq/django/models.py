"""The tables have no models. Django sends migration signals only to apps with this module."""
