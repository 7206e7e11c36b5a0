"""The checkpoint files and the initial weights of everstep's own loop."""
