"""Adds a runtime's names and unsampled kernel time to a profile, and shortens its stacks."""
