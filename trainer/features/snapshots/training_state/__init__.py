"""Finds the training state in Megatron's objects, and restores it. Begin with `state`."""
