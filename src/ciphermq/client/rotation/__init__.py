"""A client with a rotation schedule deletes its old keys, and those of its groups."""
