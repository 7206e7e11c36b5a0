"""What a job does after a failed plan. This package is pure.

`evidence` finds the plan's first real error, `history` compares it with earlier ones, `case` names
its suspects, and `table` decides. `policy` keeps the record of all that in the store, and
`restrictions` shows the planner what is banned.
"""
