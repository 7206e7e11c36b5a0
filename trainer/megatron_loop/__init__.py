"""Megatron's loop: runs a script on Megatron's own training loop, with a snapshot of every step."""
