"""Repeats a step after a NaN or a loss spike, to tell a bad GPU from bad data."""
