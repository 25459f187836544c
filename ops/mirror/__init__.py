"""`raftstorage mirror`: a cache of a database's current objects, as JSON in SQLite or PostgreSQL.

`sources` reads transactions, `decoder` turns records into JSON, `schema` defines the tables and views, `target`
writes them, and `job` decides what to copy. Only the command imports this package.
"""
