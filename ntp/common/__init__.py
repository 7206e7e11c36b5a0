"""Helpers around torch and NCCL that both loops use."""
