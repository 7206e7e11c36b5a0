"""Builds data sets."""
