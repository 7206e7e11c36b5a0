"""How a job saves and ends."""
