"""The client's connection to a cluster: calls to the leader and replicas, retries, failover, and invalidations.

This package does not depend on ZODB.
"""

from raftstorage.client.cluster.cluster import Cluster
from raftstorage.client.routing.retry import Call

__all__ = ["Call", "Cluster"]
