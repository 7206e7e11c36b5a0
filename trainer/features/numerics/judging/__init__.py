"""Detects loss spikes and wrong results, and decides on the response."""
