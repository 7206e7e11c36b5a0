"""Reads loss curves from a run, from TensorBoard's files or from Megatron's log."""
