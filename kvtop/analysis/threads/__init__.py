"""What threads do, alone and in pools: where they are, and whether they hang or spin."""
