"""The PostgreSQL tables that the servers of a cluster share."""
