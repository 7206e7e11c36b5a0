"""Measures the start of a healthy job under everstep and under torchrun."""
