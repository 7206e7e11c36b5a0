"""Runs a script's model, data and loss on everstep's own loop."""
