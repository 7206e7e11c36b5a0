"""Reads the checkpoints of the frozen loop, a trainer of releases up to 0.9, for Megatron.

`locations` finds them without torch, and `export` converts one (docs/run-directory.md).
"""
