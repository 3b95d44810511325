"""The findings about a whole machine, for `kvtop -a`.

`snapshot` has the measurements of one time range, and `limits` has the rules that test them.
"""
