"""Sends weights from a full-TP rank to reduced-TP guest replicas, and receives their gradients.

Megatron's process groups and collectives are unchanged. The rank sends its optimizer shard of the
weights when a step begins. After Megatron has reduced the gradients of the full-TP replicas, the
rank adds the guests' gradients to its shard. That happens within `finalize_model_grads`, so a
script's own version of it sees the gradient of the global batch, just as the optimizer does.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence

from torch import Tensor

from everstep.elastic.protocol.messages import GuestsRefused, StepDone
from everstep.elastic.run_files.debug_log import debug_log
from everstep.elastic.worker.link import AgentLink
from everstep.ntp.padded.guest_link import AllAtOnce
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.errors import GuestUnfit
from everstep.trainer.features.fewer_replicas.batch import Replicas
from everstep.trainer.features.numerics.judging.rank_result import RankResult
from everstep.trainer.features.reduced_tp.guest_model import script
from everstep.trainer.features.reduced_tp.guest_model.blocks import Shards
from everstep.trainer.features.reduced_tp.guest_model.loop_changes import LoopChanges
from everstep.trainer.features.reduced_tp.guest_model.metrics import Buffers, Reports, Sums
from everstep.trainer.features.reduced_tp.guest_model.steps import StepsWithGuests, Vocabulary
from everstep.trainer.features.reduced_tp.guest_rendezvous import (
    BUFFERS,
    FROZEN,
    GRADIENTS,
    SUMS,
    WEIGHTS,
    GuestRendezvous,
    Order,
)
from everstep.trainer.features.snapshots.training_state.state import TrainingState, progress_at
from everstep.trainer.hooks import hooks
from everstep.trainer.votes.soundness import Soundness


class GuestCheck:
    """The hooks with which a full-TP rank checks whether the job could have reduced-TP replicas.

    `why_unsupported` tells what the installed Megatron lacks for them, once the model is built.
    """

    def __init__(
        self, assignment: RankContext, link: AgentLink, why_unsupported: Callable[[], str]
    ) -> None:
        self._assignment = assignment
        self._link = link
        self._why_unsupported = why_unsupported
        self._state: TrainingState
        first = assignment.plan.full_tp_replicas[0]
        self._is_first_of_stage = (assignment.place.replica, assignment.place.slot) == (first, 0)

    def state_loaded(self, state: TrainingState) -> None:
        """Keep a reference to the training state, once the model is built and has its weights."""
        self._state = state

    def training_begins(self, callback: str, own_state: Sequence[str] = ()) -> None:
        """Tell the controller if the job cannot have reduced-TP guest replicas.

        This runs once the data loaders are built. `callback` names a training event for which the
        script has a callback, or is empty. `own_state` names the state that the script has added.
        """
        if why := self._why_no_guests(callback, own_state):
            assignment = self._assignment
            self._link.send(GuestsRefused(assignment.plan.generation, assignment.spec.member, why))

    def step_begins(self, step: int) -> None:
        """Do nothing. Subclasses use this hook, which runs before a step's first forward pass."""

    def steps_reported(self, steps: Sequence[StepDone]) -> None:
        """Do nothing. Subclasses use this hook, which runs after finished steps are reported."""

    def rerun_results(self, step: int) -> list[RankResult]:
        """Return what each rank of the guests has computed in `step`. All ranks must call this."""
        return []

    def dismiss(self, *, pauses: bool) -> None:
        """Do nothing. A subclass stops the reduced-TP replicas here, before an exit or restart."""

    def _why_no_guests(self, callback: str, own_state: Sequence[str]) -> str:
        """Return why the script or its model cannot run at a reduced TP degree, or "".

        This finds the obstacles that the command-line flags do not show. Only one rank of each
        pipeline stage runs the check.
        """
        if self._assignment.megatron.why_no_guests or not self._is_first_of_stage:
            return ""
        model = self._state.model
        lacked = f"guests would not get {own_state[0]}" if own_state else ""
        return (
            self._why_unsupported()
            or script.why_not_padded(model)
            or self._unless_overruled(script.unknown_layer(model), "protection", "trusted")
            or self._unless_overruled(script.skipped_code(callback), "damaged_replicas", "guest")
            or self._unless_overruled(lacked, "damaged_replicas", "guest")
        )

    def _unless_overruled(self, doubt: str, setting: str, value: str) -> str:
        """Return a `doubt` with the `setting` that overrules it, or "" if the user has done so."""
        megatron = self._assignment.config.megatron
        if not doubt:
            return ""
        if megatron.is_trusted or getattr(megatron, setting) == value:
            warnings.warn(f"everstep: Reduced TP runs as requested, but {doubt}.", stacklevel=1)
            return ""
        return f"{doubt}; if that cannot affect the loss, set megatron.{setting} to {value}"


class GuestExchange(GuestCheck):
    """The hooks with which a full-TP rank exchanges weights and gradients with reduced-TP guests.

    This is the rank's `guest_model.steps.Listener`. Create it before the script runs.
    """

    def __init__(
        self,
        assignment: RankContext,
        link: AgentLink,
        why_unsupported: Callable[[], str],
        rendezvous: GuestRendezvous,
        replicas: Callable[[], Replicas],
        soundness: Soundness,
    ) -> None:
        super().__init__(assignment, link, why_unsupported)
        self._rendezvous = rendezvous
        self._replicas = replicas
        self._soundness = soundness
        self._gives_orders = assignment.rank == 0
        # In a new run, rank 0 may have to build the indexes of the data sets that guests read.
        self._has_indexes = bool(assignment.megatron.holders)
        self._shards: Shards
        self._buffers: Buffers
        self._sums: Sums
        self._weights: AllAtOnce
        self._gradients: AllAtOnce
        self._committed: list[StepDone] = []
        self._is_receiving = False
        self._are_dismissed = False
        hooks.attach(StepsWithGuests(self, replicas))
        if self._gives_orders:
            hooks.attach(Vocabulary(rendezvous.publish_vocabulary))
        if self._is_first_of_stage:
            spans = rendezvous.spans_stages
            hooks.attach(LoopChanges(rendezvous.publish_changes, self._refuse, spans_stages=spans))

    def state_loaded(self, state: TrainingState) -> None:
        """Tell the reduced-TP replicas to build their data loaders, once the weights are loaded.

        In a new run they are told later, because rank 0 may have to build the data set indexes.
        """
        super().state_loaded(state)
        if self._has_indexes:
            self._order(state.iteration)

    def training_begins(self, callback: str, own_state: Sequence[str] = ()) -> None:
        """Connect to the reduced-TP guest replicas, and send them the frozen parameters."""
        if why := self._why_no_guests(callback, own_state):
            raise GuestUnfit(why)
        if not self._has_indexes:
            self._order(self._state.iteration)
        model = self._state.model
        spans = self._rendezvous.spans_stages
        self._shards = Shards(model, spans_stages=spans)
        self._buffers = Buffers(model, spans_stages=spans)
        self._sums = Sums(model, spans_stages=spans)
        flows = {
            FROZEN: self._shards.given(trained=False),
            WEIGHTS: self._shards.given(),
            BUFFERS: self._buffers.given(),
            GRADIENTS: self._shards.taken(of_gradient=True),
            SUMS: self._sums.taken(),
        }
        with debug_log.timed("connect to the guests"):
            link, routes = self._rendezvous.connect(flows)
        frozen, self._weights, self._gradients = (AllAtOnce(link, flow) for flow in routes)
        frozen.send()
        frozen.wait()

    def step_begins(self, step: int) -> None:
        """Tell reduced-TP replicas to run the step, and send them the weights asynchronously."""
        self._order(step)
        self._buffers.collect(self._state.loss_scale)
        self._shards.stage()
        with debug_log.timed("step %d: launch the sending of weights to guests", step):
            self._weights.send()
        self._is_receiving = False

    def last_microbatch_begins(self) -> None:
        """Start receiving the gradients of the replicas that run at a reduced TP degree.

        The transfer overlaps with this rank's last microbatch. If Megatron reruns the step, the
        gradients that have already arrived are reused.
        """
        if not self._is_receiving:
            with debug_log.timed("launch the receiving of gradients from guests"):
                self._gradients.receive()
            self._soundness.rely_on_guests()
            self._is_receiving = True

    def before_counts_summed(self, tokens: Tensor | None) -> None:
        """Add the token counts of the reduced-TP guest replicas to those of this rank."""
        self._sums.clear()
        self._gradients.add(SUMS)
        self._sums.add_counts(tokens)

    def gradients_reduced(self) -> None:
        """Add the guests' gradients to those of this rank."""
        with debug_log.timed("add the gradients of guests"):
            self._gradients.add(GRADIENTS)

    def passes_ended(self, reports: Reports, full_count: int) -> None:
        """Add the guests' losses."""
        replicas = self._replicas()
        self._sums.add_losses(
            reports, len(replicas.microbatch_range(full_count)), replicas.total_count(full_count)
        )

    def steps_reported(self, steps: Sequence[StepDone]) -> None:
        """Queue the committed steps for the reduced-TP guest replicas, which report them too.

        They are sent with rank 0's next instruction.
        """
        self._committed += steps if self._gives_orders else ()

    def rerun_results(self, step: int) -> list[RankResult]:
        """Ask the guests, which are waiting for their next order unless the job has ended."""
        assignment = self._assignment
        if self._are_dismissed:
            return [RankResult()] * (len(assignment.plan.placement) - assignment.world_size)
        if self._gives_orders:
            self._rendezvous.publish(Order(None, asks_about=step))
        return self._rendezvous.results()

    def dismiss(self, *, pauses: bool) -> None:
        """Tell the reduced-TP guest replicas to stop, and wait for their acknowledgments."""
        self._are_dismissed = True
        if self._gives_orders:
            self._rendezvous.publish(Order(None, tuple(self._committed), pauses))
            self._rendezvous.await_acknowledgments()
            self._gives_orders = False

    def _refuse(self, doubt: str) -> None:
        if why := self._unless_overruled(doubt, "damaged_replicas", "guest"):
            raise GuestUnfit(why)

    def _order(self, step: int) -> None:
        if self._gives_orders:
            self._rendezvous.publish(Order(progress_at(step), tuple(self._committed)))
            self._committed = []
