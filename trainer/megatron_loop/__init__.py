"""Runs a script on Megatron's own training loop, with snapshots in host memory."""
