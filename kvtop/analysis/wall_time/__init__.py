"""The steps by which `kvtop.analysis.timeline` turns observations into slices of thread time.

Once for each second of a process:

1. `measured_time` takes each thread's time by kernel state from the best source.
2. `wait_samples` joins stack samples with the waits in which they were taken.
3. `accounts` puts the two together, and `running_totals` keeps running sums of the results.

For each query:

4. `attribution` gives stacks to the waits that no sample hit, and to CPU time.
5. `wait_classifier` names each wait, with the help of `stack_traits`. `thread_state` decides from
   `process_totals` whether it is idle time.
6. `background_threads` corrects those that only look active.
7. `wakers`, `false_idle` and `task_waits` correct threads that only look idle.
   `client_latency` tells them for how long traced requests kept clients waiting.
"""
