"""Finds a training step's samples in the data, allowing for skipped and deferred samples.

See `elastic.protocol.data_order`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from everstep.elastic.protocol.data_order import data_parts
from everstep.elastic.protocol.frozen_plan import OwnLoopPlan
from everstep.trainer.config.stages import largest_batch
from everstep.trainer.config.train import TrainConfig
from everstep.trainer.own_loop.config.ramp import deferred_samples
from everstep.trainer.own_loop.data.read_ahead import Request
from everstep.trainer.own_loop.data.sample import Sample
from everstep.trainer.own_loop.data.samples import Samples


@dataclass(frozen=True, slots=True)
class StepSamples:
    """A view of the training data (`samples.Samples`), indexed by training step.

    The underlying `data` is indexed by global batch. The two indexes differ once samples have been
    skipped or deferred to later steps, which the controller's `plan` records. `bad_samples` returns
    the factors by which injected faults multiply the losses of a global batch's samples.
    """

    train: TrainConfig
    plan: OwnLoopPlan
    data: Samples
    bad_samples: Callable[[int, Collection[int]], Mapping[int, float]]

    @property
    def fingerprint(self) -> str:
        """The size and digest of the training data."""
        return self.data.fingerprint

    def read(self, step: int, indices: Sequence[int]) -> dict[int, Sample]:
        """Read the samples at `indices` of a training step's global batch."""
        found: dict[int, Sample] = {}
        for number, part in self._parts(step, indices).items():
            read = self.data.read(number, tuple(part.values()))
            found |= {index: read[within] for index, within in part.items()}
        return found

    def requests(self, step: int, indices: Sequence[int]) -> list[Request]:
        """Return the (global batch number, indices) pairs to prefetch for a step's samples."""
        return [(n, tuple(part.values())) for n, part in self._parts(step, indices).items()]

    def factors(self, step: int, indices: Collection[int]) -> dict[int, float]:
        """Return the factor by which an injected fault multiplies each affected sample's loss."""
        found: dict[int, float] = {}
        for number, part in self._parts(step, indices).items():
            bad = self.bad_samples(number, part.values())
            found |= {index: bad[within] for index, within in part.items() if within in bad}
        return found

    def _parts(self, step: int, indices: Collection[int]) -> dict[int, dict[int, int]]:
        lag, batch = deferred_samples(self.train, self.plan, step), largest_batch(self.train)
        return data_parts(step, lag, indices, batch, self.plan.left_out)
