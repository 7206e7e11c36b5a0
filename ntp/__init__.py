"""Nonuniform tensor parallelism: replicas of one job that train at different TP degrees.

Begin with `padded`, which is how a job's guests do it. `layout` has the positions of ranks, parts
of tensors, and a converter for Megatron's own `NonuniformTPConfig` (`layout.compat`).
"""
