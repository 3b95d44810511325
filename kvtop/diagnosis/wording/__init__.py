"""The phrases that several rules, or rules and screens, share. This package imports no rule.

`phrases` describes functions and thread states. The other modules describe a command's run, a
route's table, a cluster's slow requests and a machine's services.
"""
