"""Empty, because the tables have no models. Django sends migration signals only to apps that have
this module.
"""
