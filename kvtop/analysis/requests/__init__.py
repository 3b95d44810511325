"""Explains where the time of requests goes. Each is a sequence of `stages`, whoever timed it.

For a server, whose requests the kernel has timed:

1. `attribution` divides each request into stages. `observed` is its index of the kernel's report.
2. `routes` adds up the latencies by route, and `table` divides them into rows.
3. `functions` names the rows from stack samples.
4. `slow_route` finds the slow route and its largest row, which `kvtop.diagnosis` then explains.
5. `outline` turns the rows and their stacks into the outline of a finding.

The clients and nodes of kvtop's own Raft store time its requests themselves. `traces` joins their
reports into stages, in place of step 1. Its routes are Put and Get.

Times are monotonic seconds. The wording is in `kvtop.diagnosis.wording`.
"""
