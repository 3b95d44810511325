"""The cells of the tables of routes and requests, which panes and reports have in common."""
