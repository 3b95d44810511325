"""Compares two runs for ``kvtop diff``, and separates real changes from noise.

`command` is the command line, and `comparison` runs these steps:

- `inputs` loads the files into the types of `model`, with the help of `parallel`.
- `metrics` and `functions` test each change for significance.
- `command_time` and `run_time` compare whole runs, and `route_inputs` and `routes` compare a
  server's routes.
- `culprit` finds the responsible function, and `gate` evaluates the ``--fail-on`` conditions.
- `judge` rates each metric, once `load` and `host_load` have said what the clients and the host
  could explain. `route_metrics` does the same for each route.
- `conclusion` derives the overall result.
- `diagnosed_cause` supplies the cause from the diagnosis of the slower side.

`headline`, `findings`, `text`, `json_output`, `flamegraph` and `page` present the result.
"""
