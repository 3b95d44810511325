"""Tests of the Raft store. The docstring of ``tests`` describes their four levels."""
