"""A run that meets outages of minutes, and is started again whenever it ends.

It has the product's default deadlines. Each start is an `OutageWorld` with a new store and new
processes, so only the run's files and --save connect it to the one before.
"""

from __future__ import annotations

from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from unittest.mock import patch

from clock import Clock
from kept_state import KeptState
from outage_world import OutageWorld
from save_files import SaveFiles

from everstep.elastic.leader import roll_call, term
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.script import Script
from everstep.trainer.launch.reading.flags import Flags, config_of_flags

TROUBLED_STARTS = 2
"""The start after these meets no new fault, and must complete the run."""
TICK_SECONDS = 1.0
"""A leader's ticks are most of what a long wait costs to simulate, so they are rarer here."""


class OutageRun:
    """`outcomes` says how each start ended."""

    def __init__(
        self, seed: int, test: str = "test_outage_simulation.py", *, may_be_impatient: bool = True
    ) -> None:
        self.clock, self._may_be_impatient = Clock(seed, test), may_be_impatient
        self.outcomes: list[str] = []

    def run(self) -> list[str]:
        with (
            TemporaryDirectory(prefix="everstep-sim-") as folder,
            patch.object(term, "TICK_SECONDS", TICK_SECONDS),
            patch.object(roll_call, "LOOK_SECONDS", TICK_SECONDS),
            # The simulated checkpoints are empty files, and none that is complete is damaged.
            patch("everstep.trainer.launch.resuming.evidence.looks_whole", return_value=True),
        ):
            self.run_dir = Path(folder, "run")
            self.run_dir.mkdir()
            self.save = SaveFiles(self.clock, Path(folder, "save"))
            self.kept = KeptState(self.clock, self.save)
            self.config = self._draw_config(Random(f"{self.clock.seed} flags"))
            for self.save.start in range(TROUBLED_STARTS + 1):
                self.clock.log("start %d of the job", self.save.start)
                world = OutageWorld(self, is_calm=self.save.start == TROUBLED_STARTS)
                self.outcomes.append(world.play())
                if self.outcomes[-1] in ("completed", "lost"):
                    return self.outcomes
        raise self.clock.violation(f"the run is not completed: {self.outcomes}")

    def _draw_config(self, rng: Random) -> RunConfig:
        """The settings, of which `look_at_save` reads some. The world draws the job's size."""
        sections = {
            "script": {"world_size": 1},
            "parallel": {"tensor": 1, "pipeline": 1, "replicas": 1},
            "megatron": {},
            "train": {"steps": 100, "global_batch_size": 1, "micro_batch_size": 1, "seq_length": 8},
            "checkpoint": {"location": self.save.path, "every_steps": rng.choice((2, 3, 5, 100))},
        }
        config = config_of_flags(Script("/job.py", (), 1), Flags(sections, [], (), ()))
        if rng.random() < 0.8 or not self._may_be_impatient:
            return config
        # No outage here lasts as long as the default.
        impatient = config.checkpoint.model_copy(update={"timeout_seconds": 90.0})
        return config.model_copy(update={"checkpoint": impatient})
