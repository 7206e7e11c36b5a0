"""Decides from heartbeats, errors and hardware readings what has failed, hangs or is slow."""
