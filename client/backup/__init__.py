"""The backup format and its reader. A backup stores transactions in immutable files, on disk or in a bucket."""
