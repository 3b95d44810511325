"""A self-contained Raft key-value store, and the clients that put load on it."""
