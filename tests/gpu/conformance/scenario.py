"""What a scenario consists of: a script's habits, its flags, and a history of starts."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field

FLAGS = "--train-iters 8 --save saved --load saved --save-interval 2"
"""These come before a scenario's flags. Bridge's script translates them all."""


@dataclass(frozen=True)
class Start:
    """One launch of the job."""

    flags: str = ""
    """Flags of this start alone."""
    at: dict = field(default_factory=dict)
    """For an iteration, the function of user/events.py that strikes in it, once."""
    edit: Callable | None = None
    """What the user does to the job's folder beforehand."""
    ranks: int = 0
    """The ranks on each node, if they differ from the scenario's."""
    dry_run: bool = False
    """Whether the user tries everstep's --dry-run first."""
    fails: bool = False
    """Whether torchrun gives up. Otherwise, a broken script would agree with anything."""
    equivalent: "Start | None" = None
    """Where everstep trains differently on purpose, the start that makes torchrun do the same."""

    @property
    def is_cut_short(self):
        return self.is_stopped or "cut_power" in self.at.values()

    @property
    def is_stopped(self):
        return any(it.startswith(("cancel", "interrupt", "warn")) for it in self.at.values())

    @property
    def loses_a_gpu(self):
        return "lose_gpu" in self.at.values()

    @property
    def may_go_back(self):
        return bool(self.edit) or any(
            it in self.flags for it in ("--ckpt-step", "load", "--finetune")
        )


@dataclass(frozen=True)
class Scenario:
    history: tuple = (Start(),)
    habits: str = ""
    """Functions of user/habits.py or of the modules that it names, the outermost first."""
    flags: str = ""
    nodes: int = 1
    ranks: int = 1
    """On each node, which has its own launcher."""
    spares: int = 0
    restarts: int = 2
    variables: dict = field(default_factory=dict)
    """For the launchers' environment."""
    bridge: bool = False
    megatron: str = ""
    """A folder with another Megatron than the installed one."""
    snapshots: bool = True
    """Whether the job must take snapshots."""
    is_misread: bool = False
    """Whether the ranks may contradict the advance read, which launches the job again."""
    in_place: bool = False
    """Whether some rank must keep its process through a recovery."""
    snapshot_interval: int = 1
    """The iterations between two snapshots, which a real job chooses only after 20."""
    settings: tuple | None = ()
    """everstep's settings besides those for a slow machine. With None, it gets no --set at all."""
    neighbor: Callable = nullcontext
    """A function of neighbors.py, which runs beside each start."""
    spike: int = 0
    """The iteration around which the habits of user/fragile.py cause a spike."""
    says: str = ""
    """A pattern that everstep's last start must print."""
    intended: str = ""
    """The intended differences that must show, so that none stays on the list without need."""


def scenario(*history, **rest):
    return Scenario(history or (Start(),), **rest)
