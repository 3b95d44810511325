"""Summarizes a profile as an `Outline`: a tree of a few rows that says where the time goes.

    60%  on CPU in checkout > render
    30%  waits for a response in load_cart
    10%  spread over many small things

1. `call_paths` reduces each stack to the functions and library calls that an outline may name.
2. `tree` builds the outline from a `Portion` for each stack and thread state.
3. `causes` picks each `Part` of the tree that a diagnosis should blame.

`model` has the types. The outlines of a program, a route, a command and a comparison differ only in
their portions. The wording is in `kvtop.diagnosis.wording.outline`.
"""
