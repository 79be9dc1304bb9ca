"""The HTTP interface of broker and proxy: metrics, health checks and the page for operators."""
