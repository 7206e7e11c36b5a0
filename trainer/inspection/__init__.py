"""Reads a script, by running it up to its call of `pretrain`."""
