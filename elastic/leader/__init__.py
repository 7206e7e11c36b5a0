"""Elects the active controller, runs its event loop, and starts it again after an error."""
