"""The demo's script, flags and faults."""
