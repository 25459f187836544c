"""Raft snapshot transfer: copies the database to a follower that needs entries the leader has already compacted.

`sender` creates snapshots (RocksDB checkpoints, made of hard links) and streams them. `receiver` fetches a
snapshot from a peer into `incoming/`, and `install` switches the node to it. These paths in the data directory are
involved:

    database           JSON {name, index, term} that names the active database directory; `db` if absent
    db-<index>-<term>  a database received as a snapshot whose last log entry has that index and term
    snapshots/<id>/    snapshots being served; cleared at every startup
    incoming/          the snapshot being fetched: `manifest`, `positions`, `files/`; survives a crash

A `db-` directory appears only after all fetched files match the manifest and are durable. It becomes the active
database only when `install.switch_database` writes its name to the `database` file.
"""
