"""What the statuses, probes and metrics of a cluster's nodes say about its health.

The inputs are each node's `NodeStatus`, `NodeProbes` and `NodeMetrics`.

1. `node_figures` reduces the last seconds to one number for each figure.
2. `node_troubles` finds lasting slowdowns in those, and `node_incidents` finds brief ones.
3. `health` combines them with outages into the condition of the cluster.

`client_load`, `node_functions` and `node_metrics` supply further evidence for the diagnosis.
"""
