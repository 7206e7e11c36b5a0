"""Starts a job on the nodes of a Slurm or torchrun allocation."""
