"""What the controller knows about a job's workers and their GPUs, and what it has banned."""
