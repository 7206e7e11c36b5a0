"""A worker process's GPU, errors and profiler."""
