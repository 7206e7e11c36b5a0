"""The second step of a start: compares the job with what its run has stored."""
