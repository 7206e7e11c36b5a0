"""Trains on the same samples with fewer data-parallel replicas. Begin with `world`."""
