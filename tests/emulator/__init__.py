"""Emulated GPUs: a CPU build of torch gets a real device type `cuda`. See README.md."""
