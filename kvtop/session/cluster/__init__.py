"""The sessions for a cluster: one that kvtop starts, and one that is already running."""
