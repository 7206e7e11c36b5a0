"""Implements the commands that act on a job or a host, such as `scale`."""
