"""The commands that only everstep's own loop has."""
