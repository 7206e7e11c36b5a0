"""Runs scripts under torchrun and under everstep, and compares all that a user can observe.

`catalog` has the scenarios, `user/habits.py` what their scripts do, and `intended` the differences
that are allowed.
"""
