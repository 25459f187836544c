"""Asynchronous replication from a primary site to secondary sites, and switchover and failover between them."""
