"""The client's side of an `embedded:` database."""
