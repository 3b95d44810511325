"""Measures the requests of any server with a BPF program, and follows slow ones to their cause.

`tracer` loads ``requests.bpf.c`` and reads its `records`. `labels` names each request, and
`route_stats` counts them. `attribution` divides the time of the slowest among their causes, using
the `timelines` of threads and the `exchange_index`. `collector` ties these together.
"""
