"""What a connected client does in the background to keep its keys and certificates valid."""
