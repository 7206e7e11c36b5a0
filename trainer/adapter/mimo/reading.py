"""Finds the parallel layouts of a MIMO job's modules on a login node, by watching its script.

Megatron has no flags for these layouts. Each script creates its own `HyperCommGrid`s before it
calls `pretrain`. If modules have their own GPUs, the script also creates the communicator that
names them.
"""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Iterator
from dataclasses import replace
from math import lcm, prod
from typing import Any, Final

from everstep.elastic.planning.shape.module_grids import LANGUAGE, ModuleGrid
from everstep.trainer.adapter.mimo.grids import replica_axis
from everstep.trainer.features.fewer_replicas import cuda_graphs
from everstep.trainer.features.fewer_replicas import limits as fewer_replicas_limits
from everstep.trainer.hooks.given_flags import given_flags
from everstep.trainer.hooks.wrapping import Call

_FLAGS: Final = {
    "mimo_encoder_prefetch": "runs the encoder within a single data loader",
    "correct_encoder_grad_for_partial_participation": "depends on the number of encoder replicas",
    "dataloader_save": "writes the state of one data loader for each replica",
}
_NO_OBSTACLES: Final = dict.fromkeys(("dataloader_type", "llm_dp", "mimo_llm_world_size"))
"""The Megatron arguments that keep other jobs from running on fewer replicas, but that
`mimo.fewer_replicas` handles for MIMO jobs."""


class Grids:
    """A recorder of the `HyperCommGrid`s that a script builds. The list `all` collects them.

    Attach it before the script runs.
    """

    def __init__(self) -> None:

        self.all: list[Any] = []
        self._communicator: Any = None

    @property
    def modules(self) -> list[ModuleGrid]:
        """The MIMO modules with their own GPUs, in rank order.

        Encoders that share their GPUs count as one.
        """
        named = self._communicator.module_to_grid_map if self._communicator else self._unnamed()
        by_rank = {grid.rank_offset: _module(name, grid) for name, grid in named.items()}
        return [by_rank[first] for first in sorted(by_rank)]

    @property
    def ranks_together(self) -> int:
        """The number by which the world size must be divisible, if MIMO modules share GPUs."""
        return lcm(*(_ranks_together(grid) for grid in self.all))

    def why_not_fewer(self, args: Namespace) -> str:
        """Return why the MIMO modules' layouts rule out running on fewer replicas, or ""."""
        flags = vars(args) | _NO_OBSTACLES if self.modules else vars(args)
        return fewer_replicas_limits.why_not(Namespace(**flags)) or next(self._obstacles(args), "")

    def _obstacles(self, args: Namespace) -> Iterator[str]:
        if cuda_graphs.are_used(args):
            yield "everstep cannot switch CUDA graphs off in the configs of a MIMO model's modules"
        if getattr(args, "moe_expert_rank_capacity_factor", None):
            yield "everstep cannot remove the rank capacity factor from a MIMO model's modules"
        if not args.calculate_per_token_loss:
            yield "without --calculate-per-token-loss, each module averages over its own replicas"
        for grid in self.all:
            for view in grid._views.values():
                if replica_axis(view.dim_names) is None:
                    yield (
                        f"a HyperCommGrid with the dimensions {view.dim_names} does not have "
                        "exactly one data-parallel dimension"
                    )
        if self._communicator is None:
            if self.modules:
                yield "everstep did not see the script join its grids in a pipeline communicator"
            return
        yield from given_flags(vars(args), _FLAGS)
        if args.dataloader_type != "external":
            yield "modules on their own GPUs need --dataloader-type external to divide the samples"
        for module in self.modules:
            if module.name != LANGUAGE and module.stages > 1:
                yield f"the encoder {module.name} has {module.stages} pipeline stages"
        for bridge in self._communicator.bridge_comms:
            ends = f"the bridge from {bridge.src_module_name} to {bridge.dest_module_name}"
            if bridge.dest_module_name != LANGUAGE:
                yield f"{ends} does not lead to the language model"
            if getattr(bridge, "skip_shape_exchange", False):
                yield f"{ends} skips the exchange of shapes"

    def _unnamed(self) -> dict[str, Any]:
        """Guess which MIMO module each `HyperCommGrid` belongs to, from the order of their ranks.

        The last grid is taken to be the language model, and the others to be encoders. The result
        is empty unless the grids cover consecutive ranks. The guess is needed if the script was
        stopped before it built the communicator that names the modules.
        """
        grids = sorted(self.all, key=lambda grid: grid.rank_offset)
        ends = [0, *(grid.rank_offset + grid.size for grid in grids)]
        if len(grids) < 2 or [grid.rank_offset for grid in grids] != ends[:-1]:
            return {}
        return {f"encoder {n}": grid for n, grid in enumerate(grids[:-1])} | {LANGUAGE: grids[-1]}

    def note_grid(self, call: Call) -> None:
        call()
        self.all.append(call.arguments["self"])

    def note_communicator(self, call: Call) -> None:
        self._communicator = call.arguments["self"]
        call()


def without_nccl(call: Call) -> Any:
    """Create a process group with the fake backend, because a login node may lack NCCL."""
    call.arguments.update(backend="fake", backend_options=None)
    return call()


def _module(name: str, grid: Any) -> ModuleGrid:
    sizes = dict(zip(grid.dim_names, grid.shape, strict=True))
    module = ModuleGrid(name, grid.rank_offset, sizes.get("tp", 1), grid.size, replicas=1)
    if (axis := replica_axis(grid.dim_names)) is None:
        return module
    width = prod(grid.shape[:axis])
    replicas = grid.shape[axis]
    stages = prod(grid.shape[axis + 1 :])
    together = _ranks_together(grid) // width
    return replace(module, width=width, replicas=replicas, stages=stages, together=together)


def _ranks_together(grid: Any) -> int:
    """Return the smallest number of ranks by which a pipeline stage of `grid` can shrink.

    A `HyperCommGrid` may have several views (alternative shapes), and the stage must lose whole
    data-parallel replicas in each of them.
    """
    views = grid._views.values()
    return lcm(*(prod(view.shape[: replica_axis(view.dim_names)]) for view in views))
