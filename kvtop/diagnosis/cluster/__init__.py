"""The findings about a replicated store: its quorum, its slow nodes and its load.

For `analyzer`, `state` collects what is known about the cluster now, and `limits` has the rules.
Slowness is explained in one of two ways. kvtop's own Raft store traces its requests, so `store` can
divide their latency. For any other store, such as etcd, `slow_nodes` goes by the measurements of
each node, and `differences` adds the store's own metrics that stand out.
"""
