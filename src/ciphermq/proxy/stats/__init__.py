"""The proxy's statistics: sampling, and output for statsd, Prometheus and the operators' page."""
