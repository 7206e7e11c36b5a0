"""Follows Megatron's own saves and loads, and handles their failures."""
