"""Keeps the copy of the user's code, and the state that it registers."""
