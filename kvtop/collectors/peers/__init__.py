"""Follows the connections between the members of a cluster, with or without a description.

`kvtop.targets.peers` says what a peer is. Here, `directory` reads who holds the other end of each
socket, and is the one place that tells peers from clients. `links` turns its readings into the
traffic between members, `members` reports those that no description names, and `collector` repeats
all of that.
"""
