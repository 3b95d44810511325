"""Collectors based on tracepoints: system calls, locks, run queue, block I/O and memory."""
