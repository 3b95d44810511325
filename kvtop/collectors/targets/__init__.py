"""Finds, starts and tracks the processes that kvtop profiles."""
