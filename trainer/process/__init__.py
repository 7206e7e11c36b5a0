"""Code that the worker processes of both training loops share."""
