"""An identity: a client's certificate, its private keys, and what it trusts."""
