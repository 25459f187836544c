"""A storage's access to earlier states: object histories, transactions and undo."""
