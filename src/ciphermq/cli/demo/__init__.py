"""The command ``demo``: shows that no message is lost when processes are killed."""
