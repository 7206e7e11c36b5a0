"""The directory on PYTHONPATH that lets processes share real GPUs."""
