"""The Storage service's write requests, which only the leader handles."""
