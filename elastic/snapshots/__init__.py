"""In-memory snapshots of the training state, kept on each rank's node and on its buddy node."""
