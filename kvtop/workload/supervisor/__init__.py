"""The process that starts, watches and stops the nodes and clients of a cluster."""
