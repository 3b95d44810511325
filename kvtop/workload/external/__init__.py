"""Runs and monitors a store that the user describes in a TOML file."""
