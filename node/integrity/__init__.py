"""Containment and repair of corrupt data on a node's disk.

The rules, each with the module that enforces it:

1. Every detection marks the node, and the mark survives restarts (`marker`).
2. Only a check of the disk confirms or clears the mark, unless a repair replaces the data (`inspector`).
3. Every Raft snapshot is checked, and a corrupt one is installed only as the last resort (`snapshot_guard`).
4. A node with confirmed damage replaces its database with an intact peer's (`repair`, scheduled by `monitor`).
5. A file that the node cannot open is reported, but sets no mark (`access`).

`checks` reads the data, in the child process that `check_process` starts.
"""
