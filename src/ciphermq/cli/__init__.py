"""The command ``ciphermq``. Each command has a module, which delays heavy imports until it runs."""
