"""Text handling for indexes and searches: collation, tokenizers and the search syntax."""
