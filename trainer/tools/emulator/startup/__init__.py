"""The directory on PYTHONPATH that gives a process emulated GPUs."""
