"""Measures a GPU's throughput and memory, and records profiles."""
