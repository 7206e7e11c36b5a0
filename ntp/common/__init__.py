"""Helpers around torch and NCCL."""
