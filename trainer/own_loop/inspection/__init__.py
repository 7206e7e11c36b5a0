"""Checks a model, a script or an update for everstep's own loop."""
