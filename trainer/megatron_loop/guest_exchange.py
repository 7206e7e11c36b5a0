"""What a rank of a whole replica does for the guests of its generation.

Megatron's groups and collectives stay as they are. The rank sends its optimizer shard of the
weights as a step begins, and adds the guests' gradients to its shard once Megatron has reduced
those of the whole replicas. The optimizer then finds the gradient of the whole batch, and takes
its norm, clips it and checks it for overflow as always.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor

from everstep.elastic.protocol.messages import GuestsRefused, StepDone
from everstep.elastic.worker.link import AgentLink
from everstep.ntp.sync.guest_link import AllAtOnce
from everstep.trainer.megatron_loop.adapter import guest_steps
from everstep.trainer.megatron_loop.adapter.fewer_replicas_batch import Replicas
from everstep.trainer.megatron_loop.adapter.guest_blocks import Shards
from everstep.trainer.megatron_loop.adapter.guest_metrics import Buffers, Reports, Sums
from everstep.trainer.megatron_loop.adapter.guest_model import why_not_padded
from everstep.trainer.megatron_loop.adapter.state import TrainingState, progress_at
from everstep.trainer.megatron_loop.assignment import Assignment
from everstep.trainer.megatron_loop.errors import GuestUnfit
from everstep.trainer.megatron_loop.guest_rendezvous import (
    BUFFERS,
    FROZEN,
    GRADIENTS,
    SUMS,
    WEIGHTS,
    GuestRendezvous,
    Order,
)


class GuestCheck:
    """What every whole rank does about guests: it finds out whether the job can have any."""

    def __init__(self, assignment: Assignment, link: AgentLink) -> None:
        self._assignment, self._link = assignment, link
        self._state: TrainingState

    def state_loaded(self, state: TrainingState) -> None:
        """The model is built, and has its weights."""
        self._state = state

    def training_begins(self, callback: str) -> None:
        """The data loaders are built too. The script may have a `callback` in Megatron's loop."""
        if why := self._why_no_guests(callback):
            assignment = self._assignment
            self._link.send(GuestsRefused(assignment.plan.generation, assignment.spec.member, why))

    def step_begins(self, step: int) -> None:
        """A forward pass is next."""

    def steps_reported(self, steps: Sequence[StepDone]) -> None:
        """This rank has reported these steps as committed."""

    def dismiss(self, *, pauses: bool) -> None:
        """No step follows in this generation."""

    def _why_no_guests(self, callback: str) -> str:
        """The flags do not show all that a guest needs. One rank of each stage looks."""
        plan, place = self._assignment.plan, self._assignment.place
        is_first = (place.replica, place.slot) == (plan.whole_replicas[0], 0)
        if self._assignment.snapshots.why_no_guests or not is_first:
            return ""
        if callback and self._assignment.config.megatron.damaged_replicas != "guest":
            return (
                f"the script has an {callback} callback, which no guest would run; if it changes "
                "neither model nor loss, set megatron.damaged_replicas to guest"
            )
        return why_not_padded(self._state.model)


class GuestExchange(GuestCheck):
    """The same in a generation with guests, where it is also the `adapter.guest_steps.Listener`.
    Make it before the script runs."""

    def __init__(
        self,
        assignment: Assignment,
        link: AgentLink,
        meeting: GuestRendezvous,
        replicas: Callable[[], Replicas],
    ) -> None:
        super().__init__(assignment, link)
        self._meeting, self._replicas = meeting, replicas
        self._gives_orders = assignment.rank == 0
        # In a new run, rank 0 may have to build the indexes of the data sets that guests read.
        self._has_indexes = bool(assignment.snapshots.holders)
        self._buffers: Buffers
        self._sums: Sums
        self._weights: AllAtOnce
        self._gradients: AllAtOnce
        self._committed: list[StepDone] = []
        self._is_receiving = False
        guest_steps.install(self, replicas)
        if self._gives_orders:
            guest_steps.tell_vocabulary(meeting.publish_vocabulary)

    def state_loaded(self, state: TrainingState) -> None:
        """Let the guests build their data loaders beside those of the whole replicas."""
        super().state_loaded(state)
        if self._has_indexes:
            self._order(state.iteration)

    def training_begins(self, callback: str) -> None:
        """Connect to the guests, and send them what never changes."""
        if why := self._why_no_guests(callback):
            raise GuestUnfit(why)
        if not self._has_indexes:
            self._order(self._state.iteration)
        model = self._state.model
        shards, self._buffers, self._sums = Shards(model), Buffers(model), Sums(model)
        flows = {
            FROZEN: shards.given(trained=False),
            WEIGHTS: shards.given(),
            BUFFERS: self._buffers.given(),
            GRADIENTS: shards.taken(of_gradient=True),
            SUMS: self._sums.taken(),
        }
        link, routes = self._meeting.connect(flows)
        frozen, self._weights, self._gradients = (AllAtOnce(link, each) for each in routes)
        frozen.send()
        frozen.wait()

    def step_begins(self, step: int) -> None:
        """Order the step. The weights travel while this rank computes."""
        self._order(step)
        self._buffers.collect(self._state.loss_scale)
        self._weights.send()
        self._is_receiving = False

    def last_microbatch_begins(self) -> None:
        """The gradients travel beside it. A rerun of the step uses those that have arrived."""
        if not self._is_receiving:
            self._gradients.receive()
            self._is_receiving = True

    def counts_are_summed_next(self, tokens: Tensor | None) -> None:
        """Add the guests' tokens to this rank's."""
        self._sums.clear()
        self._gradients.add(SUMS)
        self._sums.add_counts(tokens)

    def gradients_reduced(self, reports: Reports, full_count: int, factor: Tensor | None) -> None:
        """Add the guests' gradients, times `factor`, and their losses."""
        self._gradients.add(GRADIENTS, factor)
        replicas = self._replicas()
        self._sums.add_losses(reports, len(replicas.share(full_count)), full_count * replicas.full)

    def steps_reported(self, steps: Sequence[StepDone]) -> None:
        """The guests report these too, when they get the next order."""
        self._committed += steps if self._gives_orders else ()

    def dismiss(self, *, pauses: bool) -> None:
        """Tell the guests to stop, and wait until they have heard that."""
        if self._gives_orders:
            self._meeting.publish(Order(None, tuple(self._committed), pauses))
            self._meeting.await_goodbyes()
            self._gives_orders = False

    def _order(self, step: int) -> None:
        if self._gives_orders:
            self._meeting.publish(Order(progress_at(step), tuple(self._committed)))
            self._committed = []
