"""Finds flipped bits in the state that a rank keeps between its updates."""
