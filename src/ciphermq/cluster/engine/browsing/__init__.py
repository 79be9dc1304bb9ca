"""Looks at, purges and redrives the batches that wait in RabbitMQ."""
