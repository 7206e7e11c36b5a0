"""Compares the bits of a piece of the model with those of its second run."""
