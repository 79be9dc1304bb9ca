"""Files of received messages, which other programs may rotate, empty or append to."""
