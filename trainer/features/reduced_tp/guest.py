"""A rank of a guest: a replica that lost GPUs, and computes gradients on the others.

A guest runs the user's script in its own torch.distributed world. In each step it receives the
weights, runs its microbatches, and sends the gradients to the full-TP ranks that own them.
`guest_exchange` implements the side of those ranks. A guest has no state that a failure could lose.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Any, NoReturn

import torch
from msgspec.structs import replace

from everstep.elastic.protocol.messages import RecoveryPhase, StepDone
from everstep.elastic.run_files.debug_log import debug_log
from everstep.elastic.worker.link import AgentLink
from everstep.health.heartbeat import Activity
from everstep.ntp.padded.guest_link import OneByOne, buffer_for
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.errors import Dismissed, GuestUnfit, Paused
from everstep.trainer.features.fewer_replicas import audit
from everstep.trainer.features.fewer_replicas.batch import Replicas
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.in_place.communicators import keeper
from everstep.trainer.features.metrics.gpu_usage.gpu_metrics import peak_memory
from everstep.trainer.features.numerics.guest_guard import GuestGuard
from everstep.trainer.features.reduced_tp.guest_model.blocks import Shards
from everstep.trainer.features.reduced_tp.guest_model.loop import GuestLoop
from everstep.trainer.features.reduced_tp.guest_model.metrics import Buffers, Sums
from everstep.trainer.features.reduced_tp.guest_model.model import PaddedModel
from everstep.trainer.features.reduced_tp.guest_model.on_bridge import BridgeGuestLoop
from everstep.trainer.features.reduced_tp.guest_rendezvous import (
    BUFFERS,
    FROZEN,
    GRADIENTS,
    SUMS,
    WEIGHTS,
    GuestRendezvous,
)
from everstep.trainer.features.snapshots.training_state.state import Progress
from everstep.trainer.hooks import hooks
from everstep.trainer.votes.soundness import Soundness


class GuestRank:
    """The training loop of a rank in a reduced-TP guest replica. Create it before the script runs.

    It implements `guest_model.loop.Listener`. `replicas` tells which microbatches the guest
    runs. `has_computed` is true after its first step.
    """

    def __init__(
        self,
        assignment: RankContext,
        link: AgentLink,
        watch: RankMonitor,
        rendezvous: GuestRendezvous,
        replicas: Callable[[], Replicas],
        soundness: Soundness,
        numerics: GuestGuard,
    ) -> None:
        assert assignment.guest is not None
        self._assignment = assignment
        self._link = link
        self._watch = watch
        self._rendezvous = rendezvous
        self._replicas = replicas
        self._soundness = soundness
        self._numerics = numerics
        self._number = assignment.plan.guests.index(assignment.guest)
        self._padded = PaddedModel(assignment.degree, assignment.guest, rendezvous.vocabulary)
        loop = BridgeGuestLoop if assignment.config.megatron.bridge else GuestLoop
        self._loop = loop(self, watch.with_faults)
        hooks.attach(self._padded, self._loop)
        self._model: list[Any] = []
        self._buffers: Buffers
        self._sums: Sums
        self._weights: OneByOne
        self._gradients: OneByOne
        self._times: dict[int, tuple[float, Callable[[], float]]] = {}
        """For each step that is not yet reported: its duration, and this GPU's timing sample."""
        self.has_computed = False

    def model_built(self, model: list[Any]) -> Progress:
        """Wait until rank 0 sends the step and sample counts to start from, and return them."""
        self._model = model
        self._link.send(self._assignment.phase_done(RecoveryPhase.REBUILD))
        self._watch.time_model(model)
        self._watch.show(Activity.RESHARD)
        # A guest has nothing to load. From here on, it is the guest that waits for full replicas.
        self._link.send(self._assignment.phase_done(RecoveryPhase.RESHARD))
        progress = self._rendezvous.next_order().progress
        assert progress is not None, "the first order says where to start"
        return progress

    def train(self) -> NoReturn:
        """Compute this reduced-TP replica's gradients whenever the undamaged replicas start a
        step."""
        self._padded.mask_logits(self._model)
        with debug_log.timed("connect to the full replicas"):
            self._connect()
        keeper.evict()
        self._link.send(keeper.counts())
        self._link.send(self._assignment.phase_done(RecoveryPhase.RESUME))
        while True:
            self._watch.show(Activity.AWAITING_STEP)
            if self.has_computed:
                self._soundness.confirm_as_guest()
            order = self._rendezvous.next_order()
            while order.asks_about is not None:
                self._rendezvous.publish_results(self._numerics.results_of(order.asks_about))
                order = self._rendezvous.next_order()
            for done in order.committed:
                self._report(done)
            if order.progress is None:
                self._rendezvous.acknowledge_stop()
                raise Paused if order.pauses else Dismissed
            self._compute(order.progress)

    def _connect(self) -> None:
        model = self._model
        spans = self._rendezvous.spans_stages
        shards = Shards(model, self._padded.key_copies, spans_stages=spans)
        self._buffers = Buffers(model, spans_stages=spans)
        self._sums = Sums(model, spans_stages=spans)
        flows = {
            FROZEN: shards.taken(trained=False),
            WEIGHTS: shards.taken(),
            BUFFERS: self._buffers.held,
            GRADIENTS: shards.given(of_gradient=True),
            SUMS: self._sums.given(),
        }
        link, routes = self._rendezvous.connect(flows)
        buffer = buffer_for(chain(*routes))
        frozen, self._weights, self._gradients = (OneByOne(link, flow, buffer) for flow in routes)
        frozen.receive()

    def _compute(self, progress: Progress) -> None:
        clock = self._assignment.spec.clock
        sums = self._sums
        self._watch.profile(progress.step)
        began = clock.now()
        self._watch.show(Activity.COMPUTING, progress.step)
        with debug_log.timed("step %d: receive weights as a guest", progress.step):
            self._weights.receive()
        full_count = self._loop.advance_to(progress, self._number)
        for changes in self._rendezvous.next_changes():
            self._loop.follow(changes)
        sums.clear()
        loss_scale = self._buffers.distribute()
        added_tokens = self._padded.added_tokens
        passes = partial(self._loop.compute, loss_scale, added_tokens, sums.keep_counts)
        reports = self._numerics.checked(passes, self._model, has_computed=self.has_computed)
        self._padded.check_gradients()
        if not self._assignment.config.megatron.is_trusted and (why := audit.problem()):
            raise GuestUnfit(why)
        replicas = self._replicas()
        sums.keep_losses(reports, len(replicas.microbatch_range(full_count)))
        self._loop.count_step(replicas.total_count(full_count) * replicas.plan.micro_batch_size)
        self._watch.show(Activity.GRADIENT_SYNC)
        with debug_log.timed("step %d: send gradients as a guest", progress.step):
            self._gradients.send()
        self._times[progress.step] = clock.now() - began, self._watch.own_seconds()
        self.has_computed = True

    def _report(self, done: StepDone) -> None:
        """Report a committed step. A step restored from a snapshot has no timing from this rank."""
        seconds, own_seconds = self._times.pop(done.step, (done.compute_seconds, float))
        own = replace(done, compute_seconds=seconds, own_seconds=own_seconds(), awaited=False)
        own = replace(
            own, peak_memory_bytes=peak_memory(torch.device("cuda", torch.cuda.current_device()))
        )
        member = self._assignment.spec.member
        replica = self._assignment.place.replica
        self._link.send_later(replace(own, member=member, replica=replica))
