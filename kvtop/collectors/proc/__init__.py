"""Collectors that poll /proc and sock_diag. They need neither perf nor root.

`collector` runs the polling loop. It keeps a `process.ProcessMonitor` for each target, which uses
`thread_state` to classify waits and `network` to follow the target's connections. `machine`
measures the whole host, and `overhead` measures kvtop itself.
"""
