"""`raftstorage mirror`: a cache of a database's current objects, as JSON in SQLite or PostgreSQL.

`sources` reads transactions, and `decoder` turns records into JSON by the rules of `values`. `schema` defines the
tables and views, `installation` creates them, `target` writes them, and `job` decides what to copy. `sqlite` and
`postgresql` implement `dialect`. Only the command imports this package.
"""
