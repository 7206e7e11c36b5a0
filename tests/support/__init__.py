"""Starts everstep's real commands, and reads what they leave."""
