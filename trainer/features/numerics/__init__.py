"""Finds wrong results, and tells a bad GPU from bad data.

A step with a NaN or a loss spike is replayed before its update (`replays`), or run again from a
snapshot (`reruns`). `products`, `recomputation` and `sums` look for silent errors, whose `proofs`
go to the controller. The decisions that need no torch are in `judging`. A rank's steps know only
the `guard` or the `guest_guard`, which lead to all of these.
"""
