"""Copies a rank's state to host memory while it trains, and resumes from such a snapshot."""
