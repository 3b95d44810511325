"""The outline: one short tree that says where time goes, from who asked down to what did the work.

1. `call_paths` reduces each stack to the functions and library calls that an outline may name.
2. `tree` builds the outline from portions of time, each with a stack and a state.
3. `causes` says which of its parts stand out.

A program, a route, a command and a comparison differ only in their portions. The wording is in
`kvtop.diagnosis.wording.outline`.
"""
