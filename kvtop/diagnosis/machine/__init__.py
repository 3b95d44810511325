"""The findings about a whole machine, for `kvtop -a`."""
