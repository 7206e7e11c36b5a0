"""Keeps the files in --save loadable, and sees who writes them. Nothing here imports Megatron."""
