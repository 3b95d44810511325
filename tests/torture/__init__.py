"""Fault injection on a real cluster, with a linearizability check of the clients' history.

Unlike `tests.sim`, this uses real processes, sockets and files. The entry point is `main`.
"""
