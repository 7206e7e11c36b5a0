"""Finds and tracks Megatron's checkpoints."""
