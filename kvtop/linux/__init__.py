"""Interfaces of the Linux kernel: /proc, permissions, child processes and access to files."""
