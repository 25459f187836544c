"""The connections to the replicas, and the sending of calls over them."""
