"""Returning objects to earlier states: undo and revert."""
