"""What is sent and stored, without I/O: the envelope, signed records, and the protocol cmq/2."""
