"""Explains why a program is slow.

One diagnosis passes through these modules, in this order:

1. `snapshot` collects everything that rules may read.
2. `bottleneck` finds the parts of the threads' outline that stand out.
3. `impact` decides whether anybody waits for the program. If not, nothing is a problem.
4. `engine` runs the `rules`. A rule that matches returns evidence: data, not text.
5. `ranking` orders the results, and `hysteresis` keeps them steady between refreshes.
6. `render` turns them into findings, with each rule's own `message()` and an outline.

`analyzer` runs steps 1 to 5 every few seconds. `diagnoser` is the entry point: it
caches that result, and repeats step 6 on each call so that percentages are current.

The package reads only the run's state, never /proc or a source file, so a replay gets the same
diagnosis as the live run. docs/rules.md lists the rules; CONTRIBUTING.md shows how to add one.
"""
