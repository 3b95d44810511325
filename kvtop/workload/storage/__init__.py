"""Storage for one node: the write-ahead log (WAL), snapshots, and the in-memory skip list."""
