"""Runs scripts under torchrun and under everstep, and compares all that a user can observe.

`catalog` has the scenarios, `user/habits.py` what their scripts do, and `intended` the differences
that are allowed.

Some scenarios run on a fork (`user/fork.py`) that keeps state in files, which is compared too. Both
launchers fork their ranks from a process that has imported Megatron, so test what depends on the
order of imports elsewhere.
"""
