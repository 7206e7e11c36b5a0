"""The hooks that record a step's passes, and run them again before its update."""
