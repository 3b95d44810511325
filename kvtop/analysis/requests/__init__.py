"""Explains what the slowest requests waited for."""
