"""Turns what the BPF program has seen of the scheduler into intervals and life events.

`records` and `waits` decode it. `observer` makes `ThreadObservations` of it, within a `budget`.
`recent` keeps finer intervals for a few seconds, to explain slow requests.
"""
