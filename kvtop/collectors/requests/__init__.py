"""Measures the requests of any server with the BPF program, and follows slow ones to their cause.

`records` decodes exchanges, `labels` names them, and `route_stats` counts them. `attribution`
divides the time of the slowest among their causes, using the intervals of threads and the
`exchange_index`. `intervals` ties these together.
"""
