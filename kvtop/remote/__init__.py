"""Implements ``--ssh``: the collectors run on other machines, and everything else runs locally.

The local `session` has one `host` per machine. Each host opens a `connection`, which uses `ssh` to
start the `agent` there and exchanges `messages` with it over standard input and output. Incoming
events go through `translation` and, with several hosts, `merging`.

A remote host is untrusted: everything that it sends is validated and bounded.
"""
