"""The Raft consensus algorithm as a state machine without I/O. Start reading at `core.Raft`.

Comments cite two sources:

- "section 5.3" and "Figure 2" refer to Ongaro and Ousterhout, "In Search of an Understandable
  Consensus Algorithm (Extended Version)", 2014;
- "dissertation 4.1" refers to Ongaro, "Consensus: Bridging Theory and Practice", 2014.

The split into a pure core and a `Ready` that the caller carries out follows etcd-io/raft.
"""
