"""Explains where the time of requests goes. Each is a sequence of `stages`, whoever timed it.

For a server, whose requests the kernel has timed:

1. `attribution` divides each request into stages. `observed` is its index of the kernel's report.
2. `routes` adds up the latencies by route, and `table` divides them into rows.
3. `functions` names the rows from stack samples.
4. `slow_route` finds the slow route and its largest row, which `kvtop.diagnosis` then explains.
5. `outline` turns the rows and their stacks into the outline of a finding.

For kvtop's own Raft cluster, whose nodes report their stalls:

1. `traces` joins what clients, the leader and followers reported into requests.
2. `cluster_stalls` looks for a stall that the slowest have in common, and returns `evidence`.
3. `blocking_thread` adds what the CPU samples and /proc know about the thread that stalled.

Times are monotonic seconds. The wording is in `kvtop.diagnosis.wording`.
"""
