"""What the real jobs of both loops share."""
