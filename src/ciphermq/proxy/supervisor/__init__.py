"""The supervisor process, which starts the workers and outlives them."""
