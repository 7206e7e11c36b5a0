"""The state that a fork or a script has beyond stock Megatron's.

It consists of parts with a `state_dict`: the objects given to `everstep.register_state`, and the
additions to Megatron's own state dicts. A job on stock Megatron has no parts, and pays nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from torch import Tensor

from everstep.trainer.base.errors import StateChanged, describe, is_lost_peer
from everstep.trainer.features.snapshots.added_state.additions import Addition
from everstep.trainer.features.snapshots.shards.checksums import checksum_of
from everstep.trainer.features.snapshots.shards.plain_values import from_plain, to_plain
from everstep.trainer.script.registered_state import Stateful, registered, watchers
from everstep.trainer.script.tracebacks import is_device_error

_KEY: Final = "own state"
_REGISTERED: Final = "the registered state"

Parts = dict[str, tuple[Any, list[Tensor]]]
"""The states of parts by name, each as `to_plain` converts it and with its tensors."""


class OwnState:
    """This rank's parts. `report` gets the reason if a snapshot cannot hold one of them."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self._additions: dict[str, Addition] = {}
        self._given_up: set[str] = set()
        self._restored: Parts = {}
        """The states from a snapshot that may still have to be loaded."""
        self._loaded: dict[str, int] = {}
        """The checksums that those parts had when they were last loaded."""
        self._has_begun = False
        watchers.append(self._load_registered)

    def close(self) -> None:
        """Forget what the script has registered, as its run is over."""
        watchers.remove(self._load_registered)
        registered.clear()

    def outside_optimizer(self) -> list[str]:
        """Name the restored or registered parts that a forward pass may read."""
        names = {*self._restored, *map(_name_of, registered)}
        return sorted(name for name in names if not is_of_optimizer(name))

    def find(self, possible: Mapping[str, Addition]) -> None:
        """Keep those of the `possible` additions that have any state, or are likely to get some."""
        for name, addition in possible.items():
            try:
                if addition.is_scripts or addition.state_dict():
                    self._additions[name] = addition
            except Exception as error:
                # Some of Megatron's own methods work only for certain flags and formats.
                _raise_if_failure(error)

    def add_to(self, values: dict[str, Any], tensors: dict[str, Tensor]) -> None:
        """Add all parts to the contents of a snapshot. Their tensors are not copied."""
        parts = dict(self._restored)
        for name, part in self._parts().items():
            if name in parts or name in self._given_up:
                continue
            try:
                live: list[Tensor] = []
                state = part.state_dict()
                if name not in self._additions or state:
                    parts[name] = to_plain(state, live), live
            # torchrun would not have asked for this state, so an error must not stop the job.
            except Exception as error:
                _raise_if_failure(error)
                self._given_up.add(name)
                self._report(
                    f"{name} cannot be copied ({describe(error)}); make it a dict of tensors, "
                    "numbers, strings and lists"
                )
        for name, (plain, own) in parts.items():
            values.setdefault(_KEY, {})[name] = plain, len(own)
            tensors |= {f"{name} {number}": tensor for number, tensor in enumerate(own)}

    def resume_from(self, parts: Parts) -> None:
        """Take the states of a snapshot, which later snapshots pass on until they are loaded."""
        self._restored = dict(parts)

    def outdated(self, additions: Callable[[], Mapping[str, Addition]]) -> list[str]:
        """Name the parts that have not been loaded yet, or have changed since."""
        possible = additions() if self._restored else {}
        self._additions = {name: it for name, it in possible.items() if name in self._restored}
        return [
            name
            for name, part in self._parts().items()
            if name in self._restored
            and (name not in self._loaded or checksum_of(part.state_dict()) != self._loaded[name])
        ]

    def load(self, names: Collection[str]) -> None:
        """Give parts their states from the snapshot. Raises StateChanged."""
        for name, part in self._parts().items():
            if name in names and name in self._restored:
                try:
                    part.load_state_dict(from_plain(*self._restored[name]))
                    self._loaded[name] = checksum_of(part.state_dict())
                except Exception as error:
                    _raise_if_failure(error)
                    raise StateChanged(f"loading {name} raised {describe(error)}") from error

    def without_target(self) -> list[str]:
        """Name the snapshot's additions that the new model and optimizer have no place for."""
        unloaded = self._restored.keys() - self._loaded.keys()
        return sorted(name for name in unloaded if not is_registered(name))

    def training_begins(self) -> None:
        """Let the loaded parts change from now on."""
        self._has_begun = True
        done = {*self._loaded, *self.without_target()}
        self._restored = {name: part for name, part in self._restored.items() if name not in done}

    def _load_registered(self, name: str) -> None:
        self.load([_name_of(name)])
        if self._has_begun:
            self._restored.pop(_name_of(name), None)

    def _parts(self) -> dict[str, Stateful]:
        return {**self._additions, **{_name_of(name): it for name, it in registered.items()}}


def take_parts(values: dict[str, Any], tensors: dict[str, Tensor]) -> Parts:
    """Remove what `add_to` has added from the contents of a snapshot, and return it."""
    return {
        name: (plain, [tensors.pop(f"{name} {number}") for number in range(count)])
        for name, (plain, count) in values.pop(_KEY, {}).items()
    }


def is_of_optimizer(name: str) -> bool:
    """Return whether the part with this name is an addition to an optimizer."""
    return name.endswith("the optimizer")


def is_registered(name: str) -> bool:
    """Return whether the part with this name was given to `everstep.register_state`."""
    return name.startswith(_REGISTERED)


def _name_of(registered_as: str) -> str:
    return f"{_REGISTERED} {registered_as!r}"


def _raise_if_failure(error: Exception) -> None:
    if is_lost_peer(error) or is_device_error(error):
        raise error
