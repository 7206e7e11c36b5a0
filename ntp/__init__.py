"""Nonuniform tensor parallelism: replicas of one job that train at different TP degrees.

Begin with `padded`, which is how Megatron's loop does it. `layout` says which rank owns which
shard, and `uneven` belongs to everstep's own loop.
"""
