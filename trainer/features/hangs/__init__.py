"""A rank's heartbeats, the evidence about hangs and stragglers, and injected faults."""
