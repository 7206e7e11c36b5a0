"""The data loader of everstep's own loop."""
