"""What a transaction has read and changed before it commits."""
