"""The state that every job has: its plan, commits, saves, updates and size."""
