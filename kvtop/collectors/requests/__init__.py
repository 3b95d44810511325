"""Measures the requests of any server with the BPF program.

`records` decodes exchanges, and `route_stats` counts them. `exemplars` picks out what was seen of a
few requests, for `kvtop.analysis.requests` to explain. `intervals` ties these together.
"""
