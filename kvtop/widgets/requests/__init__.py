"""The panes for a server's requests: its routes, one route, and the slowest requests."""
