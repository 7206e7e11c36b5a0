"""Runs a MIMO job on fewer replicas of some modules, if each module has its own GPUs.

As in `features.fewer_replicas`, all code that counts samples sees the job's original size, and the
language model pads its steps with dummy microbatches. The script gets smaller `HyperCommGrid`s
(grids.py) and the original batches (loaders.py). Its encoders send the embeddings that the language
model needs for each microbatch (bridges.py).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import gcd
from typing import Any

from everstep.elastic.planning.shape.module_grids import LANGUAGE, Bridge, ModuleGrid, replicas_in
from everstep.trainer.adapter.mimo import bridges as mimo_bridges
from everstep.trainer.adapter.mimo import encoders
from everstep.trainer.adapter.mimo.checkpoints import ModuleSizes
from everstep.trainer.adapter.mimo.grids import SmallerGrids
from everstep.trainer.features.fewer_replicas.audit import Audit
from everstep.trainer.features.fewer_replicas.batch import Replicas
from everstep.trainer.features.fewer_replicas.padding import Padding
from everstep.trainer.features.fewer_replicas.world import pin_bucket_size
from everstep.trainer.features.snapshots.training_state.mimo_loaders import DealtLoader
from everstep.trainer.hooks import arguments, hooks
from everstep.trainer.hooks.wrapping import Call


def attach(modules: Sequence[ModuleGrid], kept: Collection[int]) -> Callable[[], Replicas]:
    """Make a MIMO script train on the `kept` ranks as it would with all ranks of its `modules`.

    Call this before the script is imported. Returns a function that tells which microbatches this
    rank runs.
    """

    now = {}
    first = 0
    for module, count in zip(modules, replicas_in(modules, kept), strict=True):
        now[module] = replace(module, first=first, replicas=count)
        first = now[module].ranks.stop
    grids = SmallerGrids({full.ranks: smaller.ranks for full, smaller in now.items()})
    rank = MimoRank(now, int(os.environ["RANK"]), grids)
    full = FullJob(modules[-1].ranks.stop, rank.language)
    sizes = ModuleSizes(tuple(module.replicas for module in now.values()))
    # An encoder may run several batches for one microbatch of the language model.
    is_language = int(os.environ["RANK"]) in now[rank.language].ranks
    found = Audit(counts_batches=is_language, has_sampler=False)
    # `RandomNumbers` knows only how Megatron's own sampler deals the microbatches.
    padding = Padding(rank.replicas, found, keeps_random_numbers=False)
    hooks.attach(grids, rank, full, sizes, padding)
    return rank.replicas


class MimoRank:
    """This process's role in a MIMO job that runs on fewer replicas.

    `now` maps each module's original parallel layout to its current one.
    """

    def __init__(self, now: dict[ModuleGrid, ModuleGrid], rank: int, grids: SmallerGrids) -> None:
        self.language = next(module for module in now if module.name == LANGUAGE)
        self._module = next(module for module in now if rank in now[module].ranks)
        own = now[self._module]
        self._grids = grids
        self._replica = (rank - own.first) // own.width % own.replicas
        self._position = own.ranks_of(self._replica).index(rank)
        # For the language model itself, this describes whole microbatches, one in each round.
        self._sizes = Bridge(
            self._module.replicas, self.language.replicas, own.replicas, now[self.language].replicas
        )
        self._fan_ins: list[mimo_bridges.UnevenFanIn] | None = None
        self._full_rounds = 0
        """The full job's number of rounds in the current training or evaluation step."""

    def replicas(self) -> Replicas:
        """Return how a step's microbatches are divided among the language model's replicas.

        An encoder rank gets the same result as the language model's first replica, which never runs
        dummy microbatches.
        """
        own = self._replica if self._module is self.language else 0
        return Replicas(self._sizes.full_languages, self._sizes.languages, own)

    def build_loaders(self, call: Call) -> Any:
        """Make the script build its loaders for each replica whose batches this rank may need."""
        full = self._module
        as_replica = {
            replica: self._grids.as_rank(full.ranks_of(replica)[self._position])
            for replica in self._replicas_to_read()
        }
        built = {}
        for replica, context in as_replica.items():
            with context():
                built[replica] = call()

        def dealt(*loaders: Any) -> DealtLoader | None:
            if loaders[0] is None:
                return None
            by_replica = dict(zip(built, loaders, strict=True))
            return DealtLoader(by_replica, as_replica, full.replicas, self._batches_of_step)

        return tuple(map(dealt, *built.values()))

    def note_sample_sizes(self, call: Call) -> None:
        """Run Megatron's check of image sizes as if the job still had all of its replicas.

        Megatron rejects images of different sizes if the encoder has more replicas than the
        language model. That can become true after the job loses replicas, but `UnevenFanIn` then
        handles such images.
        """
        with self._grids.full_shapes():
            call()

    def schedule(self, call: Call) -> Any:
        return partial(self._run_step, call())

    def _run_step(self, schedule: Callable[..., Any], **kwargs: Any) -> Any:
        """Run Megatron's forward-backward `schedule` for a MIMO job that has lost replicas.

        The number of microbatches is still the original one here. `Padding` adjusts it.
        """
        self._full_rounds = kwargs["num_microbatches"]
        communicator = kwargs["p2p_communicator"]
        if self._module is not self.language:
            rounds = iter(self._deliveries(self._full_rounds))
            script = kwargs["forward_step_func"]
            forward = mimo_bridges.encoder_step(script, self._sizes, rounds, communicator)
            if not kwargs.get("forward_only"):
                forward = encoders.checked_once(forward)
            return schedule(**kwargs | {"forward_step_func": forward})
        if self._fan_ins is None:
            self._fan_ins = [
                mimo_bridges.UnevenFanIn(bridge) for bridge in communicator.bridge_comms
            ]
        for fan_in in self._fan_ins:
            fan_in.step_begins()
        return schedule(**kwargs)

    def _deliveries(self, full_rounds: int) -> list[mimo_bridges.Deliveries]:
        rounds = range(self.replicas().padded_count(full_rounds))
        microbatches = full_rounds * self._sizes.full_languages
        return [self._sizes.deliveries(self._replica, round_, microbatches) for round_ in rounds]

    def _batches(self, full_rounds: int) -> list[int]:
        rounds = self._deliveries(full_rounds)
        return [batch for deliveries in rounds for batch in mimo_bridges.batches_of(deliveries)]

    def _batches_of_step(self) -> tuple[int, list[int]]:
        return self._full_rounds, self._batches(self._full_rounds)

    def _replicas_to_read(self) -> list[int]:
        """Return the original data-parallel ranks whose data loaders this rank may have to read.

        The assignment of batches to ranks repeats after a fixed number of microbatches, so it is
        enough to examine steps up to that length. Shorter steps are examined too, because their
        dummy microbatches may need other batches.
        """
        sizes = self._sizes
        period = sizes.languages // gcd(sizes.languages, sizes.full_languages)
        batches = (n for rounds in range(1, period + 1) for n in self._batches(rounds))
        return sorted({batch % self._module.replicas for batch in batches})


@dataclass(frozen=True)
class FullJob:
    """The hooks with which Megatron counts samples as it would on `world_size` ranks."""

    world_size: int
    language: ModuleGrid

    def parse(self, call: Call) -> Any:
        """Parse the flags, and set `args.world_size` to the job's original world size.

        Megatron replaces it with the actual one when it initializes torch.distributed.
        """
        args = call()
        args.world_size = self.world_size
        return args

    def validate(self, call: Call) -> Any:
        validated = call()
        arguments.edit(call.arguments["args"], pin_bucket_size)
        return validated

    def train(self, call: Call) -> Any:
        """Make Megatron's `train` count samples with the data-parallel size in its flags.

        `train` prefers the size of the language model's data-parallel group, which has shrunk. This
        wrapper hides that group once, so `train` uses the flags, as on an encoder's ranks.
        """
        groups = call.arguments["pg_collection"]

        def once() -> bool:
            del groups.has_language_model
            return False

        groups.has_language_model = once
        return call()

    def model_world_size(self, _: Call) -> int:
        return len(self.language.ranks)
