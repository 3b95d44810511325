"""The wording of all findings. Rules and analyses return data, and only this package has text.

`templates` has one template for each rule, and delegates the longer ones to `cluster` and
`requests`. `phrases` describes functions and thread states for all of them.
"""
