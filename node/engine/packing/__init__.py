"""Packs, garbage collection, and the reclamation of disk space."""
