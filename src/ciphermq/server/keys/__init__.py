"""The directory of clients' and groups' public keys."""
