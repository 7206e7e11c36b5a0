"""The hooks that record which samples each step reads."""
