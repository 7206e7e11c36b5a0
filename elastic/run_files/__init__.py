"""Writes the run directory, and derives the status and the goodput from it."""
