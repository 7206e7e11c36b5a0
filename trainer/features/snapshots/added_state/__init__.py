"""Finds state that a script or a fork saves in checkpoints, and that a snapshot would miss."""
