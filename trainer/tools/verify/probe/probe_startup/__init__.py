"""The directory that `everstep verify` puts on PYTHONPATH."""
