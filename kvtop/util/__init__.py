"""Helpers that depend on nothing else in kvtop."""
