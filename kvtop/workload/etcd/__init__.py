"""Runs a local etcd cluster, and reads the API, the metrics and the log of its members."""
