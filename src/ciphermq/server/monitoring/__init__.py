"""What operators see of a server: logs, metrics, health checks and warnings."""
