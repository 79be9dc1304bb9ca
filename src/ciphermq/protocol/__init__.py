"""The formats that are sent and stored: the envelope, signed records and cmq/2. Does no I/O."""
