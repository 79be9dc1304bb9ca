"""One client's session: the handshakes with client and broker, then forwarding in both
directions."""
