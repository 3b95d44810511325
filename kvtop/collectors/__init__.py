"""Collectors: each reads one source of data and emits events. None of them touches the UI."""
