"""The checks of ``kvtop doctor``: what works on this machine, and how to fix the rest."""
