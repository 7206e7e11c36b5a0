"""Which GPU gets which rank."""
