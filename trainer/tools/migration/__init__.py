"""Reads the checkpoints of the frozen loop, a trainer of releases up to 0.9, for Megatron.

`trainer.model.frozen_checkpoints` finds them, and `export` converts one (docs/run-directory.md).
"""
