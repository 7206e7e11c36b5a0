"""Derives the Prometheus metrics from a run's files, and serves them."""
