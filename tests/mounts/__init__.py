"""Shared storage for tests: each node has its own mount of one folder, which can fail."""
