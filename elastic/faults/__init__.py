"""Injects faults."""
