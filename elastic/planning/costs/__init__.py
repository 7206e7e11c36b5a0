"""Estimates of the time and the GPU memory that a layout takes."""
