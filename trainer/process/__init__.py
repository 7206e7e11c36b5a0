"""What the worker processes of both loops share."""
