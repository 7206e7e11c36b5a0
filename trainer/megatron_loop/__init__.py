"""Runs a script on Megatron's own training loop, with snapshots in host memory.

There is a folder for each concern. Each imports only those below it in pyproject.toml's order, and
calls upwards through a `Protocol`.
"""
