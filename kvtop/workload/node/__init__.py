"""The process of one node: it connects Raft, storage and the state machine to the network."""
