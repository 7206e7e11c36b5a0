"""Checks a sample of Transformer Engine's matrix products."""
