"""Edits Megatron-LM's flags, and switches off those that would interfere with everstep's recovery.

None of the flags that are switched off affects the numerics.
"""

from __future__ import annotations

import signal
import threading
from argparse import Namespace
from collections.abc import Callable
from contextlib import suppress
from pkgutil import resolve_name
from typing import Any, ClassVar, Final

from everstep.elastic.agent.fork_server import MANAGERS_SIGNALS
from everstep.elastic.checkpoint.paths import is_in_bucket
from everstep.trainer.base import sigterm
from everstep.trainer.base.exit_signal import exit_signal
from everstep.trainer.config.errors import InputRefused
from everstep.trainer.hooks import hooks, library
from everstep.trainer.hooks.wrapping import Call

PARSE: Final = "megatron.training.arguments:parse_args"
VALIDATE: Final = "megatron.training.arguments:validate_args(args)"
_SWITCHED_OFF: Final[dict[str, dict[str, Any]]] = {
    "everstep detects failures and restarts the ranks": {
        "enable_ft_package": False,
        "calc_ft_timeouts": False,
        "inprocess_restart": False,
        "adlr_autoresume": False,
    },
    "everstep handles signals, and has Megatron save a checkpoint before the job ends": {
        "exit_signal_handler": False,
        "exit_signal_handler_for_dataloader": False,
        "exit_signal_handler_for_training": False,
    },
    "a recovery from --save needs the full state": {"no_save_optim": None, "no_save_rng": None},
    "it would fire again after every recovery. Inject failures with --faults instead": {
        "fault_injector_ranks": None,
        "fault_injector_num_ranks": None,
    },
}
"""The Megatron flags that everstep switches off, with their default values, grouped by the reason.
"""
_CLIENT_SWITCH: Final = "megatron.core.msc_utils:MultiStorageClientFeature"
_LOCAL_CHECKPOINTS: Final[dict[str, Any]] = {
    "non_persistent_ckpt_type": None,
    "non_persistent_save_interval": None,
    "replication": False,
}


class Edits:
    """The hook that repeats this plan's edits on the configuration that `pretrain` receives."""

    changes: ClassVar[tuple[Callable[[Namespace], object], ...]] = ()

    def pretrain(self, call: Call) -> Any:
        flags = library.parsed_flags(call)
        if flags is not None:
            for change in self.changes:
                change(flags)
        return call()


def edit(args: Namespace, change: Callable[[Namespace], object]) -> None:
    """Change the flags from which the script builds its config container, and later that container.

    The script may set any field in between. `change` must therefore do no harm if it runs twice.
    """
    change(args)
    hooks.replace(Edits, "changes", (*Edits.changes, change))
    hooks.attach(Edits())


def parse(call: Call) -> Any:
    """Switch the flags off as they are parsed.

    Validation would be too late, because scripts set up --inprocess-restart before it.
    """
    args = call()
    edit(args, switch_off)
    return args


def check_buckets(args: Namespace) -> None:
    """Raise InputRefused if Megatron would take the URL of a bucket for a relative path."""
    names = "save", "load", "pretrained_checkpoint"
    urls = [name for name in names if is_in_bucket(getattr(args, name, None))]
    if urls and not (getattr(args, "enable_msc", False) or _is_client_enabled()):
        raise InputRefused(
            f"{_flag(urls[0])} {getattr(args, urls[0])}: Megatron would take this for the local "
            "directory `msc:`. Add --enable-msc, or call MultiStorageClientFeature.enable()."
        )


def _is_client_enabled() -> bool:
    # A fork without this switch may always use the client.
    with suppress(ImportError, AttributeError):
        return bool(resolve_name(_CLIENT_SWITCH).is_enabled())
    return True


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def switch_off(args: Namespace, spell: Callable[[str], str] = _flag) -> list[str]:
    """Switch off the Megatron flags that conflict with everstep's recovery.

    Returns messages for the user that name the changed flags and give the reasons.
    """
    if getattr(args, "exit_signal_handler", False):
        sigterm.exits_in_order.set()
        sigterm.saves_at_stop.set()
        _listen_for(getattr(args, "exit_signal", signal.SIGTERM))
    return remove_conflicts(args, spell)


def _listen_for(chosen: int | str) -> None:
    number = signal.Signals[chosen] if isinstance(chosen, str) else chosen
    exit_signal.number = number
    if number not in MANAGERS_SIGNALS and threading.current_thread() is threading.main_thread():
        signal.signal(number, sigterm.record)


def remove_conflicts(args: Namespace, spell: Callable[[str], str] = _flag) -> list[str]:
    """Do what `switch_off` does to `args`, and leave this process as it is."""
    groups = dict(_SWITCHED_OFF)
    if getattr(args, "non_persistent_ckpt_type", None) in ("local", "in_memory"):
        groups["everstep keeps its own snapshots in host memory"] = _LOCAL_CHECKPOINTS
    notes = []
    chosen = getattr(args, "exit_signal", signal.SIGTERM)
    is_handled = any(chosen in (it, it.name) for it in (signal.SIGINT, *MANAGERS_SIGNALS))
    if getattr(args, "exit_signal_handler", False) and not is_handled:
        notes.append(
            f"{spell('exit_signal')}: The job saves on this signal only if a rank gets it. Send "
            "everstep itself SIGTERM, SIGINT, SIGUSR1 or SIGUSR2."
        )
    for reason, flags in groups.items():
        if given := {name: off for name, off in flags.items() if getattr(args, name, None)}:
            vars(args).update(given)
            spelled = ", ".join(map(spell, given))
            notes.append(f"{spelled}: Switched off, because {reason}.")
    return notes
