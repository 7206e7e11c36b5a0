"""Lets the ranks agree, through the TCPStore, that a step is sound, and on what follows it."""
