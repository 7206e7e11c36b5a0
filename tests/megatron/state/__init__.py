"""What snapshots and checkpoints hold, and how a job resumes from them."""
