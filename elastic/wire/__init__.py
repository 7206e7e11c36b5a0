"""Requests over TCP."""
