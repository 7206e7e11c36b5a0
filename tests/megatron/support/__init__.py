"""What the tests of real Megatron jobs share. Begin with `jobs.run_job`."""

from pathlib import Path

PROGRAMS = Path(__file__).with_name("programs")
"""The training scripts and other programs that the tests run."""
