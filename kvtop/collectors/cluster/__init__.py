"""Reads the roles and figures of a replicated store, as its description says.

`description` loads that TOML file, and `catalog` lists those that come with kvtop. `membership`
finds the members: local processes (`local_ports`), ``--endpoints``, and those that these list. Each
`member` reads its status `pages` into `figures`, unless its `logs` have them. `collector` emits the
result. The same modules watch a cluster that kvtop has started. `differences` compares all the
other series of a page of metrics.

A member is as untrusted as any target, so all work for it is charged to its `budget`.
"""
