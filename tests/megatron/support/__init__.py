"""What the tests of Megatron's loop share. Begin with `jobs.run_job`."""

from pathlib import Path

PROGRAMS = Path(__file__).with_name("programs")
"""The training scripts and other programs that the tests run."""
