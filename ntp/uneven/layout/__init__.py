"""Divides gradient buckets and checkpoint files among ranks with uneven shards."""
