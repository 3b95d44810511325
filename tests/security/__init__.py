"""Attacks on a kvtop that runs as root, and checks that watching harms no target."""
