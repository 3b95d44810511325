"""Samples every runtime in `kvtop.model.runtimes`: finds processes, paces, and reports the status.

kvtop runs `collector`, which starts two processes: the confined `sampler`, and its privileged
`helper`. docs/internals/runtimes.md describes them.
"""
