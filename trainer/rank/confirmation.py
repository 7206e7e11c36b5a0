"""Has rank 0 confirm its job's derived settings, at the place where a read stops.

The other ranks need not wait for the result: without rank 0, they get past none of the collectives
in Megatron's initialization, and so load and save nothing.

If they differ, the job is launched again with rank 0's. If they differ once more, a new run is
launched without hooks, and one that resumes recovers from checkpoints. A requeue with the same
command keeps the correction, except that a complete job file under `everstep agent --node` or the
Helm chart is corrected anew each time. On fewer GPUs, the batch and the run's length are not
compared.
"""

from __future__ import annotations

import json
from argparse import Namespace
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn

from everstep.elastic.protocol.messages import Relaunch, ScriptRaised
from everstep.elastic.run_files.output import say
from everstep.elastic.worker.link import AgentLink
from everstep.trainer.adapter import features
from everstep.trainer.adapter.derivation import derive_settings
from everstep.trainer.adapter.final_flags import FinalFlags
from everstep.trainer.adapter.mimo.reading import Grids
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.config.checkpoint_flags import FLAGS, Treatment
from everstep.trainer.config.derived_settings import Sections
from everstep.trainer.config.megatron import LoadConfig, is_same_folder, reason_in
from everstep.trainer.config.versions import untested_megatron
from everstep.trainer.features.in_place.communicators.c10d import what_torch_lacks
from everstep.trainer.features.inputs.before_pretrain import NewOptimizers, UneditedFlags
from everstep.trainer.hooks import hooks
from everstep.trainer.hooks.tripwires import CALL_PRETRAIN
from everstep.trainer.rank.differences import Comparison
from everstep.trainer.script import code_archive

_LOADING: Final = (
    *FLAGS[Treatment.SELECTS].split(),
    *FLAGS[Treatment.RESETS].split(),
    *("load_optim", "load_rng"),
)


def confirm_settings(
    assignment: RankContext,
    link: AgentLink,
    interruption: Interruption,
    do_without_snapshots: Callable[[str], None],
) -> None:
    """Attach the hooks that confirm the settings. Rank 0 does so until its command has trained."""
    plan = assignment.megatron
    megatron = assignment.config.megatron
    # Bridge builds its grids later, and on fewer GPUs they are of everstep's making.
    lacks_grids = megatron.modules and (megatron.bridge or not assignment.has_all_replicas)
    if not (plan.holders or plan.saves_first or plan.trial or lacks_grids):
        _Confirmation(assignment, link, interruption, do_without_snapshots).attach()


class _Confirmation:
    def __init__(
        self,
        assignment: RankContext,
        link: AgentLink,
        interruption: Interruption,
        do_without_snapshots: Callable[[str], None],
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._interruption = interruption
        self._do_without_snapshots = do_without_snapshots
        code = code_archive.current()
        self._start = code.start if code else code_archive.Start()
        self._grids = Grids()
        self._unedited = UneditedFlags()
        self._has_flags = False
        plan = assignment.megatron
        self._comparison = Comparison(
            hint=assignment.config,
            iteration=assignment.plan.resume_step,
            resumes=assignment.plan.checkpoint is not None or plan.restore is not None,
            is_full_size=assignment.has_all_replicas,
            is_guessed=self._start.is_guessed,
        )

    def attach(self) -> None:
        hooks.attach(FinalFlags(self._confirm), self._grids, self._unedited)
        if self._start.is_guessed and not self._assignment.needs_hooks:
            hooks.attach(NewOptimizers(self._check_loop))

    def _check_loop(self) -> None:
        if not self._has_flags:
            self._relaunch(Relaunch(f"the script has its own training loop; {CALL_PRETRAIN}"))

    def _confirm(self, args: Namespace) -> None:
        # The hooks that see the flags before the plan's edits may be switched off.
        if self._has_flags or (self._comparison.resumes and not self._unedited.values):
            return
        self._has_flags = True
        if self._start.is_guessed and (notice := untested_megatron()):
            say(notice)
        try:
            why_no_hooks = features.why_no_hooks() if self._start.is_guessed else ""
            derived = self._comparison.settled(self._derive(args))
            differences = ", and ".join(
                self._comparison.differences(derived, self._in_load(derived))
            )
        except Exception as error:
            say(f"WARNING: The ranks cannot confirm the job's settings: {error!r}")
            return
        if why_no_hooks:
            self._lower_level(why_no_hooks)
        elif differences and self._comparison.is_second:
            self._lower_level(
                f"the script's flags change from one start to the next ({differences}); let it "
                "choose the same ones each time, and start it with another argument or --run-dir"
            )
        elif differences:
            self._relaunch(
                Relaunch(f"its ranks have found that {differences}", json.dumps(derived))
            )
        elif why := reason_in(derived, "snapshots"):
            self._do_without_snapshots(why)

    def _derive(self, args: Namespace) -> Sections:
        """Derive the settings from the flags as they would be without this plan."""
        config = self._assignment.config
        edited = [*_LOADING] if self._comparison.resumes else []
        if config.megatron.bridge:
            is_loaded = is_same_folder(config.megatron.load.folder, config.checkpoint.location)
            edited += ["save", "load"] if is_loaded else ["save"]
        vars(args).update(
            {name: it for name, it in self._unedited.values.items() if name in edited}
        )
        # A script that ignores WORLD_SIZE is refused later, and must not shrink the job.
        args.world_size = config.parallel.devices
        script = config.script.called
        assert script is not None
        derived = derive_settings(
            args, self._grids, script, execs=self._start.execs, torch_lacks=what_torch_lacks()
        )
        return derived.settings

    def _in_load(self, derived: Sections) -> int | None:
        # A run that resumes does not need its --load, and the load itself reports an outage.
        if not self._comparison.resumes:
            with suppress(OSError):
                return LoadConfig.model_validate(derived["megatron"]["load"]).offered_iteration()
        return None

    def _lower_level(self, why: str) -> None:
        if self._assignment.needs_hooks:
            self._do_without_snapshots(why)
        else:
            self._relaunch(Relaunch(why))

    def _relaunch(self, request: Relaunch) -> NoReturn:
        plan = self._assignment.plan
        sender = plan.generation, self._assignment.spec.member
        self._link.send(ScriptRaised(*sender, plan.resume_step, request.reason, "", None, request))
        # An exception would run the script's cleanup code.
        self._interruption.stand_by()
