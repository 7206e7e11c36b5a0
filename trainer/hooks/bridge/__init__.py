"""Gives hooks the same access to Megatron Bridge's config and loop as to Megatron-LM's."""
