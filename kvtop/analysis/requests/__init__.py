"""Explains what the slowest requests waited for.

1. `traces` joins what clients, the leader and followers reported into a request with `stages`.
2. `tail_latency` looks for a common cause of the slowest requests, and returns `evidence`.
   For requests that the kernel measured, `measured` does that, with the totals from `routes`.
3. `blocking_thread` adds what the CPU samples and /proc know about the thread that held them up.

Times are monotonic seconds. The wording is in `kvtop.diagnosis.messages.requests`.
"""
