"""Runs a local etcd cluster and puts a load on it. `kvtop.collectors.cluster` watches it."""
