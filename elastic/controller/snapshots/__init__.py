"""The snapshots and checkpoints that a job can resume from, and the checks of a resume."""
