"""Breaks wall-clock time down by thread state and function."""
