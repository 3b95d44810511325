"""Collectors that poll /proc: threads, sockets, the machine and kvtop's own overhead."""
