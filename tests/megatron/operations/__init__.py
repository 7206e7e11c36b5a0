"""Hangs, stragglers, wrong results and loss spikes, and the commands for a running job."""
