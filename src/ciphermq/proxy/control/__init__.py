"""The control language: parses commands, applies them to the proxy, and formats the answers."""
