"""The hooks in Megatron's rerun state machine, and those that record a rank's own results."""
