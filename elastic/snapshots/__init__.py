"""Snapshots of the training state in host memory: on the node of each rank, and on its buddy."""
