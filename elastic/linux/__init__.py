"""Wraps the operating system."""
