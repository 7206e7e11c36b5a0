"""Handles the ways in which a script ends: an error, Python's exit, or a second `pretrain`."""
