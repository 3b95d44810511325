"""Breaks wall-clock time down by thread state and function.

No single source says what a thread does with its time, so three are combined:

1. The scheduler counts how long the thread ran and how long it waited for a CPU.
2. Polls of /proc show which kind of system call it was blocked in for the remaining time.
3. Stack samples from perf or from a language runtime's sampler show where in the code it was.

Suppose that a thread ran for 2 of 10 seconds, and that three quarters of the polls that found it
blocked saw a socket read and one quarter a sleep. The breakdown is then 2 s on CPU in ``parse``,
6 s waiting for a response in ``fetch``, and 2 s sleeping in ``retry``.

`breakdown` is the entry point. It uses the other modules in this order:

1. `process_totals` adds up the kernel's counters over a time range.
2. `stack_traits` works out what each stack implies about its thread.
3. `thread_time` divides each thread's time into `slices`, each with a `thread_state`.
4. `hidden_waits` corrects threads that look idle while clients wait for them, and `task_waits`
   attributes the idle time of an event loop to its tasks.
"""
