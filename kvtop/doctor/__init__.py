"""The checks of ``kvtop doctor``. They also run on ``--ssh`` hosts: standard library only."""
