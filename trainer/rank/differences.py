"""Compares the settings that a job was launched with, its *hint*, with those that rank 0 derives.

A difference launches the job again, so whatever may differ in a sound start must not count.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from everstep.elastic.checkpoint.megatron_tracker import TRACKER
from everstep.elastic.checkpoint.paths import path_of
from everstep.trainer.config.checkpoint_flags import SAVE, TRAINS_NOTHING, load_flags
from everstep.trainer.config.derived_settings import Sections, derived_in
from everstep.trainer.config.from_flags import FROM_FLAGS
from everstep.trainer.config.megatron import LoadConfig, MegatronConfig, is_same_folder, reason_in
from everstep.trainer.config.run import RunConfig
from everstep.trainer.config.updated import value_of
from everstep.trainer.script.save_names import is_renamed

_LAYOUT: Final = ("parallel.tensor", "parallel.pipeline", "megatron.context")
"""What is compared on another number of GPUs, from which a script may work out all else."""
_WITH_OWN_RULES: Final = re.compile(r"checkpoint\.location|megatron\.(load|why_not\.\w+)")
_PATHS: Final = ("--load", "--pretrained-checkpoint")


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """The comparison of `hint` in a plan that starts after `iteration`."""

    hint: RunConfig
    iteration: int
    resumes: bool
    """Whether the plan loads the run's own state, whatever the script's flags say."""
    is_full_size: bool
    is_guessed: bool

    @property
    def is_second(self) -> bool:
        """Whether the job has been launched again already."""
        return self.hint.megatron.facts_from == "ranks"

    @property
    def _is_unread(self) -> bool:
        """Whether the hint may be older than the script's present loading flags."""
        is_old = self.hint.megatron.facts_from == "earlier_ranks"
        return is_old or (self.is_guessed and not self.is_second)

    def settled(self, derived: Sections) -> Sections:
        """Return the ranks' settings, with the hint's --save and loading flags where these hold."""
        checkpoint = dict(derived["checkpoint"])
        load = dict(derived["megatron"].get("load", {}))
        real = checkpoint.get("location")
        hinted = self.hint.checkpoint.location
        if real and self.hint.checkpoint.is_on and self._keeps_save(real, derived):
            checkpoint["location"] = hinted
            for name in load.keys() & {"folder", "non_persistent"}:
                if Path(load[name]).is_relative_to(real):
                    load[name] = hinted + load[name].removeprefix(real)
        if self.resumes and not self._is_unread:
            # The read has seen what the script makes of these flags when no plan edits them.
            load = value_of(self.hint, "megatron.load")
        derived = derived | {
            "checkpoint": checkpoint,
            "megatron": derived["megatron"] | {"load": load},
        }
        if not self.is_full_size:
            derived["train"] = derived_in(self.hint.model_dump(mode="json"))["train"]
            derived["megatron"]["cuda_graphs"] = value_of(self.hint, "megatron.cuda_graphs")
        return derived

    def _keeps_save(self, real: str, derived: Sections) -> bool:
        """Return whether the job keeps its --save, because the script names a new one each time."""
        if self.is_second or (self.resumes and not self._is_unread):
            return True
        values = (word.rpartition("=")[2] for word in self.hint.script.arguments)
        is_given = any(path_of(value).absolute() == path_of(real) for value in values)
        is_misread = not self.resumes and any(self._of_sizes(derived))
        hinted = self.hint.checkpoint.location
        # A read has run the same script in the same environment. An older hint may be that of
        # another experiment.
        is_new_name = is_renamed(hinted, real) if self._is_unread else _has_new_id(hinted, real)
        if is_given or is_misread or not is_new_name:
            return False
        return not path_of(real, TRACKER).exists()

    def differences(self, derived: Sections, in_load: int | None) -> list[str]:
        """Describe where `settled` values contradict the hint. --load has iteration `in_load`."""
        if reason_in(derived, "snapshots") == TRAINS_NOTHING:
            # Such a job has nothing to protect, and older job files do not even say what it is.
            return [TRAINS_NOTHING] if self._is_unread and self.hint.checkpoint.is_on else []
        megatron = MegatronConfig.model_validate(derived["megatron"])
        found = [
            *self._of_sizes(derived),
            *self._of_files(derived["checkpoint"].get("location"), megatron.load, in_load),
        ]
        return [*found, *self._new_limits(megatron)] if self.is_full_size else found

    def _of_sizes(self, derived: Sections) -> Iterator[str]:
        for name in FROM_FLAGS if self.is_full_size else _LAYOUT:
            # Megatron saves at its own interval, so that is not worth a level.
            is_harmless = self.is_second and name == "checkpoint.every_steps"
            if is_harmless or _WITH_OWN_RULES.fullmatch(name):
                continue
            section, setting = name.split(".")
            default = type(getattr(self.hint, section)).model_fields[setting].default
            real = derived[section].get(setting, default)
            hinted = value_of(self.hint, name)
            if real != hinted and (real or hinted):
                yield _difference(name, real, hinted)

    def _of_files(self, save: str | None, load: LoadConfig, in_load: int | None) -> Iterator[str]:
        hint = self.hint
        if save and not (hint.checkpoint.is_on and is_same_folder(save, hint.checkpoint.location)):
            yield _difference("--save", save, hint.checkpoint.is_on and hint.checkpoint.location)
        real = self._loading_flags(load)
        hinted = self._loading_flags(hint.megatron.load)
        # Only a new flag changes where a run resumes.
        for name in real if self.resumes else real | hinted:
            if real.get(name) != hinted.get(name):
                yield _difference(name, real.get(name), hinted.get(name))
        is_chosen = self.resumes or load.renumbers or load.non_persistent
        is_from_save = is_same_folder(load.folder, hint.checkpoint.location)
        # If the launchers still miss a staged checkpoint, it lies where they cannot look.
        if in_load and not (self.iteration or is_chosen or is_from_save or self.is_second):
            yield f"--load has a checkpoint of iteration {in_load}"

    def _loading_flags(self, load: LoadConfig) -> dict[str, Any]:
        if not self.hint.megatron.load.resets and not self._is_unread:
            # Older job files lack them.
            load = load.model_copy(update={"resets": ()})
        flags = dict(load_flags(load, self.hint.checkpoint.location, ()))
        if flags.get("--load") == SAVE and not self.resumes:
            # A plan pins the iteration, and a script may load --save as soon as that exists.
            if flags.get("--ckpt-step", 0) == self.iteration:
                flags.pop("--ckpt-step", None)
            if not self.iteration:
                del flags["--load"]
        for name in flags.keys() & _PATHS:
            if flags[name] != SAVE and not self._is_unread:
                # A script may stage its checkpoint in a new directory each time.
                flags[name] = "another directory"
        return flags

    def _new_limits(self, real: MegatronConfig) -> Iterator[str]:
        """Yield the new obstacles that no rank can turn into a ban."""
        hinted = self.hint.megatron
        if real.neighbors and (not hinted.neighbors or hinted.neighbors % real.neighbors):
            yield _difference("megatron.neighbors", real.neighbors, hinted.neighbors)
        if real.why_not.fewer_replicas and not hinted.why_not.fewer_replicas:
            yield real.why_not.fewer_replicas.partition("; ")[0]
        why_exact = real.why_not.batch_tolerance
        if why_exact and self.hint.train.batch_tolerance and not hinted.why_not.batch_tolerance:
            yield why_exact.partition("; ")[0]


def _has_new_id(hinted: str, real: str) -> bool:
    """Return whether two paths differ as those with a timestamp, a counter or a random id do."""
    names = set(Path(hinted).parts) ^ set(Path(real).parts)
    return not real.startswith(hinted) and all(re.search(r"\d", name) for name in names)


def _difference(name: str, real: object, hinted: object) -> str:
    return f"{name} is {real or 'unset'} instead of {hinted or 'unset'}"
