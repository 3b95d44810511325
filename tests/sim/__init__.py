"""A deterministic simulator for the Raft core and the storage layer.

It runs the real core, WAL and recovery code in virtual time, with a simulated network, page cache,
state machine and clients. One seed determines the whole run, so every failure can be replayed.

`invariants` are checked after every event. At the end the cluster must recover, and the clients'
history must be linearizable. `planted` shows that the simulator detects known Raft bugs.

All times are microseconds of virtual time. Start reading at `runner`.

None of this runs the code between a client and the core. `full_stack` is the simulation that does.
"""
