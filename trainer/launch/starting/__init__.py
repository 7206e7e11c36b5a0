"""The last step of a start: prepares the checked job, and runs its processes."""
