"""The sections of a report. Each returns no blocks if the input lacks its data."""
