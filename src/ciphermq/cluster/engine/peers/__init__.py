"""What the servers of a cluster tell and ask each other."""
