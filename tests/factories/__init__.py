"""Synthetic test data and fakes: runs, sessions, stacks, recordings and comparisons."""
