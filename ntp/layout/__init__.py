"""Positions of ranks, parts of tensors and ranges, as plain data."""
