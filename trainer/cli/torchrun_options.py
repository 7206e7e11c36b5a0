"""The options of torchrun and ft_launcher, for the commands that take their place."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

from typer.core import TyperCommand, TyperOption

from everstep.elastic.allocation.node_options import SWITCHES, NodeOptions, options_in
from everstep.elastic.config.manual import MANUAL
from everstep.trainer.cli.options import TORCHRUN, refusing

if TYPE_CHECKING:
    from everstep.elastic.allocation.allocation import Allocation
    from everstep.trainer.config.script import Form, NumaBinding

GIVEN = "everstep.torchrun_options"
"""The key of the `TorchrunOptions` in the `meta` of a command's context."""
COUNTS = ("--nnodes", "--nproc-per-node", "--nproc_per_node")
"""The options that the commands have in common with torchrun."""
NO_SCRIPT = "\0"
"""A placeholder for the script, which torchrun's parser requires even with --help."""

RENDEZVOUS = (
    *("node_rank", "master_addr", "master_port"),
    *("rdzv_backend", "rdzv_endpoint", "rdzv_id", "rdzv_conf"),
)
FORM = ("module", "no_python", "numa_binding")
USED = (
    *("nnodes", "nproc_per_node", "standalone", "local_addr", "run_path", "max_restarts"),
    *FORM,
    *RENDEZVOUS,
)
WITHOUT_EFFECT = {
    "everstep starts, monitors and replaces its workers itself": (
        *("monitor_interval", "start_method", "role"),
        *("signals_to_handle", "shutdown_timeout"),
    ),
    "the output of each worker is in RUN_DIR/logs": (
        *("log_dir", "redirects", "tee", "local_ranks_filter", "logs_specs", "event_log_handler"),
        *("duplicate_stdout_filters", "duplicate_stderr_filters"),
    ),
}
REMEDIES = {
    "virtual_local_rank": "Remove it. Each worker selects its own GPU from CUDA_VISIBLE_DEVICES.",
}
ACCEPTED = {*USED}.union(*WITHOUT_EFFECT.values())
NVRX_WITHOUT_EFFECT = {
    "heartbeat|section|safety": "everstep derives its deadlines from the job's step times. To "
    "allow more, set health.progress_floor_seconds or health.progress_initial_seconds",
    "health|nic|link": "everstep has its own health checks, to which health.extra_checks adds",
    "log": "the output of each worker is in RUN_DIR/logs",
    "numa": "ranks are bound only by --numa-binding",
    "": f"everstep has its own settings for recoveries. See {MANUAL}/launchers.md#ft_launcher",
}
"""Why an option of ft_launcher is ignored, by the first pattern that occurs in its name."""
OF_OLD_NVRX = re.compile("ft-param|fault-tol|--restart")
"""The spellings from before ft_launcher had hot spares."""
Problem = tuple[str, str, dict[str, str]]
"""A wrong option's name, what is wrong, and the options to give instead."""


class InPlaceOfTorchrun(TyperCommand):
    """A command that also takes torchrun's options before its script."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Take torchrun's options out of `args`, and parse the rest."""
        takes_value = {
            name: not parameter.is_flag
            for parameter in self.get_params(ctx)
            if isinstance(parameter, TyperOption)
            for name in parameter.opts
        }
        # Under torchrun, the variables were meant for it.
        variables = {} if TORCHRUN in os.environ else options_in(os.environ)
        given = {name: variables[name] for name in variables if name in {*ACCEPTED, *REMEDIES}}
        unknown: list[str] = []
        of_nvrx: list[str] = []
        if _has_other_options(args, takes_value):
            from everstep.elastic.allocation.torchrun import parse_command_line

            own = {name: takes for name, takes in takes_value.items() if name not in COUNTS}
            with refusing(ValueError):
                line = parse_command_line([*args, NO_SCRIPT], own)
            given |= line.options
            unknown = line.unknown
            of_nvrx = line.of_nvrx
            args = [*line.own, *line.script[:-1]]
        rest = super().parse_args(ctx, args)
        for name in "nnodes", "nproc_per_node":
            if ctx.params.get(name):
                given[name] = str(ctx.params[name])
        # ft_launcher's default is c10d. No static rendezvous has the same line in all srun tasks.
        is_same_line = "SLURM_STEP_NUM_NODES" in os.environ and "node_rank" not in given
        if (of_nvrx or is_same_line) and given.keys() & {"rdzv_endpoint", "master_addr"}:
            given.setdefault("rdzv_backend", "c10d")
        ctx.meta[GIVEN] = TorchrunOptions(given, dict(os.environ), unknown, of_nvrx)
        return rest


def _has_other_options(args: Sequence[str], takes_value: Mapping[str, bool]) -> bool:
    """Return whether an option or value before the script's name needs torchrun's own parser."""
    words = iter(args)
    for word in words:
        if not word.startswith("-") or word in ("--", "--help", "-h"):
            break
        name, has_value, value = word.partition("=")
        if name not in takes_value:
            return True
        if takes_value[name] and not has_value:
            value = next(words, "0")
        if name in COUNTS and not value.isdecimal():
            return True
    return False


@dataclass(frozen=True)
class TorchrunOptions(NodeOptions):
    """The options of a command line, and those of PET_* variables that it does not override."""

    unknown: Sequence[str] = ()
    """The options that no launcher has."""
    of_nvrx: Sequence[str] = ()
    """The options that only ft_launcher has."""

    def check(self, *, is_allocated: bool, command: str | None = "megatron") -> None:
        """Raise one ValueError with all options that cannot be used, and a line that works.

        With `is_allocated`, Slurm or torchrun numbers the nodes, so the rendezvous options are not
        checked.
        """
        problems = [
            f"{word}: Neither everstep nor torchrun has this option. Remove it."
            for word in self.unknown
        ]
        corrected = dict(self.given)
        for name, problem, correction in self._problems(is_allocated=is_allocated):
            variable = f"PET_{name.upper()}"
            value = self.given[name]
            is_variable = self.environment.get(variable) == value
            source = f"{variable}={value}" if is_variable else _written(name, value)
            problems.append(f"{source}: {problem}")
            corrected |= correction or {name: ""}
        if problems:
            words = [_written(name, value) for name, value in corrected.items() if value]
            line = " ".join([f"Use: everstep {command}", *words, "..."])
            raise ValueError("\n  ".join(["These options cannot be used:", *problems, line]))

    def _problems(self, *, is_allocated: bool) -> Iterator[Problem]:
        given = self.given
        for name in sorted(given.keys() - ACCEPTED):
            yield name, f"This option is not supported. {REMEDIES.get(name, 'Remove it.')}", {}
        if "module" in given and "no_python" in given:
            yield "no_python", "It cannot go with -m. Remove it.", {}
        if self.nproc_per_node is None:
            yield "nproc_per_node", "Give a number, gpu, cpu or auto.", {"nproc_per_node": "gpu"}
        if not given.get("max_restarts", "0").removeprefix("-").isdecimal():
            yield "max_restarts", "Give a number.", {"max_restarts": "3"}
        if "nnodes" in given and self.nnodes is None:
            yield "nnodes", "Give a positive number, or MIN:MAX.", {"nnodes": "NODES"}
        elif not is_allocated:
            yield from self._rendezvous_problems()

    def _rendezvous_problems(self) -> Iterator[Problem]:
        # The corrections guess no number, since a wrong one could make each node train alone.
        nodes = max(1, *self._node_range)
        spans_hosts = nodes > 1 and self._step_nodes > 1 and "standalone" not in self.given
        if (self._is_elastic or spans_hosts) and not self._is_on_many_hosts:
            problem = "Several hosts need a rendezvous, and one host needs a single number."
            rendezvous = {"standalone": "", "rdzv_backend": "c10d", "rdzv_endpoint": "HOST"}
            yield "nnodes", problem, rendezvous
        rank = self.given.get("node_rank", "0")
        if not rank.isdecimal() or (self._is_static and int(rank) >= nodes):
            problem = f"With --nnodes {nodes}, the rank must be from 0 to {nodes - 1}."
            yield "node_rank", problem, {"nnodes": "NODES", "node_rank": "RANK"}

    def notes(self) -> Iterator[str]:
        """Yield a sentence for each group of options that have no effect, or an unexpected one."""
        ignored = {
            why: [_option(name) for name in names if name in self.given]
            for why, names in WITHOUT_EFFECT.items()
        }
        for option in self.of_nvrx:
            pattern = next(each for each in NVRX_WITHOUT_EFFECT if re.search(each, option))
            ignored.setdefault(NVRX_WITHOUT_EFFECT[pattern], []).append(option)
        for why, options in ignored.items():
            if options:
                yield f"Ignoring {', '.join(options)}, because {why}."
        if self._is_elastic:
            yield (
                f"--nnodes {self.given['nnodes']}: The job expects {self.nnodes} nodes, and trains "
                f"on {self.training_nodes}. For any other number N, write --nnodes N."
            )
        if self.training_nodes != self.nnodes:
            yield "The others are hot spares, but only as long as the line has an --ft-* option."

    @property
    def training_nodes(self) -> int | None:
        """The nodes in Megatron's world. ft_launcher keeps those beyond MIN as hot spares."""
        has_spares = self.of_nvrx and not any(map(OF_OLD_NVRX.search, self.of_nvrx))
        return self._node_range[0] if has_spares and self._is_elastic else self.nnodes

    @property
    def overrides(self) -> list[str]:
        """The settings that the options stand for, as --set takes them."""
        if "max_restarts" not in self.given:
            return []
        # torchrun takes any integer, and some launch scripts write a huge one for "no limit".
        restarts = min(max(0, int(self.given["max_restarts"])), 1_000_000)
        return [f"health.max_restarts={restarts}"]

    @property
    def form(self) -> Form:
        """The options that say how a rank's command is started."""
        from everstep.trainer.config.script import Form

        binding = cast("NumaBinding | None", self.given.get("numa_binding"))
        return Form("module" in self.given, "no_python" in self.given, binding)

    def allocation(self, gpus: int | None) -> Allocation | None:
        """Return the allocation that torchrun's rendezvous options describe.

        Returns None if the job runs on this host alone. `gpus` is this host's number of GPUs.
        """
        return self.own_place(gpus) if self._is_on_many_hosts else None

    @property
    def _is_on_many_hosts(self) -> bool:
        has_rendezvous = "standalone" not in self.given and not self.given.keys().isdisjoint(
            RENDEZVOUS
        )
        return has_rendezvous and (self.nnodes or 1) > 1


def _written(name: str, value: str) -> str:
    return _option(name) if name in SWITCHES else f"{_option(name)} {shlex.quote(value)}"


def _option(name: str) -> str:
    return f"--{name.replace('_', '-')}"
