"""Follows Megatron Bridge's loop, and declares what each feature uses of it."""
