"""Starts a job's processes on nodes from Slurm or torchrun, and asks Slurm for more."""
