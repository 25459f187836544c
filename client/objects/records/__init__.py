"""Records: how objects are serialized, classified, traversed and merged."""
