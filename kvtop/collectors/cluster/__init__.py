"""Collectors for the state of a Raft or etcd cluster."""
