"""Builds data sets, and finds the documents that a step has read."""
