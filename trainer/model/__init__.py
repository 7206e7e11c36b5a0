"""Derives a job's shape from its model."""
