"""What the statuses, probes and metrics of a cluster's nodes say about its health."""
