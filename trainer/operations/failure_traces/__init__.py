"""Reads failure traces, in InfiniteHBD's JSON format or as CSV."""
