"""All made-up data of the tests: runs, sessions, stacks, recordings, comparisons."""
