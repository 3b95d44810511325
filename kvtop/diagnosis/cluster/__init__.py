"""The findings about a replicated store: its quorum, its slow nodes and its load."""
