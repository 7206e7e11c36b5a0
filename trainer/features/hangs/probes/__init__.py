"""The hooks that tell what a rank waits for, time its attention, and fire injected faults."""
