"""Defines and measures the model of everstep's own loop."""
