"""Imports and exports Hugging Face weights."""
