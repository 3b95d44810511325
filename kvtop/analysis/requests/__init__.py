"""Explains where the time of a server's requests goes.

The latency of every traced request is counted in its route's histogram. In addition, the slowest
requests and some typical ones are observed in detail, with what the scheduler did with their
threads. Each of these is divided into stages (see `Stage`).

For a server whose requests the kernel has timed, the steps are:

1. `attribution` divides each observed request into stages, and `measured` caches the results.
   `observed` indexes the observations. `event_loops`, `overtaking` and `goroutines` handle threads
   that serve many requests at once.
2. `routes` adds up the latencies by route. `table` divides a route's latency into rows, such as "on
   a CPU" or "calling postgres", in the proportions of the stages. `pools` adds the row for a worker
   pool.
3. `functions` finds the function behind each row, from the stack samples taken during its stages.
4. `slow_route` finds the slow route and its largest row, which `kvtop.diagnosis` then explains.
   For a slow tail, `tail_work` adds what the server does only during those requests.
5. `outline` turns the rows and their stacks into the short tree that a finding shows.

The clients and nodes of kvtop's own Raft store time their requests themselves. `traces` joins their
reports into stages, in place of step 1. The store's routes are Put and Get.

Times are monotonic seconds. The wording is in `kvtop.diagnosis.wording`.
"""
