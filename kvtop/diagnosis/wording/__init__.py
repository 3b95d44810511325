"""The phrases that several rules, or rules and screens, share. This package imports no rule.

- `phrases` names functions and thread states, and `advice` has shared recommendations.
- `headlines` has the parts of a headline, and `outline` prints the tree of time below it.
- `rows` describes the components of a request's latency, and `command` a command's children.
- `services` is for a whole machine.
- `cluster`, `slow_nodes`, `store` and `differences` are for a Raft cluster.
"""
