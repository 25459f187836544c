"""The simulator of blob offloading: offloaders, a faulty blob store, and a clone of the cluster."""
