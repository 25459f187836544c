"""Collections on a real node, compared with SQLite while several processes change them."""
