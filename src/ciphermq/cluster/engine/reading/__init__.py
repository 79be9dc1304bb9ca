"""Reads queues for this server's clients, and shares them with the other servers."""
