"""Reads the state of a node's GPUs, network adapters, kernel and host."""
