"""The panes and the dialog for a cluster: its nodes, its own metrics and its settings."""
