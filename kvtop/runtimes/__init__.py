"""Reads the stacks of managed runtimes, whose functions perf cannot name."""
