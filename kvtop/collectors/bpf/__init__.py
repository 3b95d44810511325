"""The BPF program, which traces the targets' threads and requests.

`program` loads ``tracer.bpf.c``, `tracer` controls it, and `pacing` bounds its cost. `collector`
passes its records on to `kvtop.collectors.scheduler` and `kvtop.collectors.requests`, which turn
them into events.
"""
