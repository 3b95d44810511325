"""Accounts for every second of every thread: on a CPU, held up by something, or idle.

`kvtop.analysis.timeline` runs these modules to turn scheduler events, counters and stack samples
into a `Slice` for each thread, state and stack:

    what the kernel saw   stack                      slice
    2 s running           render                     2 s on CPU
    3 s in recv           checkout > requests.post   3 s waiting for a response
    5 s in futex          worker > Queue.get         5 s idle

Once for each `Span`:

1. `measured_time` takes each thread's time by kernel state from the best source.
2. `wait_samples` joins stack samples with the waits in which they were taken.
3. `accounts` combines the two into a `ThreadAccount`. `running_totals` caches the accounts, and
   adds them up over a time range.

For each query of a time range, starting in `process_time`:

4. `attribution` gives stacks to the waits that no sample hit.
5. `wait_classifier` names each wait, with the help of `stack_traits`. `thread_state` decides from
   the counters in `process_totals` whether the wait is idle time.
6. `sqlite_backoff` finds the sleeps that are waits for a locked database.
7. `background_threads` corrects threads that only look held up, as `accept_lock` does after step 8.
8. `wakers`, `false_idle`, `task_waits` and `pool_waits` correct threads that only look idle.
   `wakers` asks `mutex_holders` who held a native mutex.

Before step 4, `client_latency` measures for how long traced requests kept clients waiting.

`breakdown` holds the resulting slices, and `rows` groups them for a table.
"""
