"""Upkeep: runs the commands that back up, prune, pack, offload, verify and replicate, as child processes."""
