"""The commit's side of collections: updates, replays and audits of their indexes."""
