"""Runs and monitors an external Raft store, which the user describes in a TOML file."""
