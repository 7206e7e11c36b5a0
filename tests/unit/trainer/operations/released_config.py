"""The configuration of a released Megatron run."""

from pathlib import Path

RELEASED_CONFIG = Path(__file__).parents[3] / "released/1b928f8/megatron_loop/run/config.yaml"
