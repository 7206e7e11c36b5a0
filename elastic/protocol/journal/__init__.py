"""The events of a run's journal."""
