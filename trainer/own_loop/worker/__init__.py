"""The runtime of a worker on everstep's own loop."""
