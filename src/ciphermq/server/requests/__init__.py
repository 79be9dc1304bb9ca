"""Handles the requests that don't depend on the connection; `handlers` lists them."""
