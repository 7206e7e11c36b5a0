"""What a rank has for as long as one plan lasts: its world, batch split, votes and snapshots.

`prepare` only opens connections, so it does not disturb a generation that still trains. `activate`
hooks into Megatron, `running` surrounds the rest of the script, and `close` takes the hooks out
again. The watch's `interruption` may end any of this at any moment, and `soundness` explains why
that spoils nothing.
"""

from __future__ import annotations

import gc
import sys
import traceback
from abc import ABC, abstractmethod
from collections.abc import Container, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress

import torch

from everstep.elastic.config.operating import adopt
from everstep.elastic.faults.in_worker import InjectedFault
from everstep.elastic.protocol.deferral import Deferral
from everstep.elastic.protocol.messages import ScriptEnded
from everstep.elastic.protocol.updates import SettingsChanged
from everstep.elastic.run_files.output import say
from everstep.elastic.run_files.script_output import LEAVES, mark_of
from everstep.elastic.worker.link import AgentLink, Received
from everstep.health.error_causes import device_error
from everstep.trainer.adapter import features
from everstep.trainer.adapter.own_bugs import bug_in
from everstep.trainer.base import sigterm
from everstep.trainer.base.assignment import RankContext
from everstep.trainer.base.errors import (
    CannotStay,
    GuestUnfit,
    Paused,
    Stopped,
    describe,
    is_lost_peer,
)
from everstep.trainer.base.signed_store import SignedStore
from everstep.trainer.config.checks import ignored_tolerance
from everstep.trainer.features.checkpoints.checkpointing.feature import HYPERPARAMETERS
from everstep.trainer.features.checkpoints.checkpointing.finished_data import FinishedData
from everstep.trainer.features.checkpoints.checkpointing.hyperparameters import Hyperparameters
from everstep.trainer.features.exits import python_exit
from everstep.trainer.features.exits.feature import BRIDGE_EXITS, EXITS, AfterTraining
from everstep.trainer.features.hangs.watch import RankMonitor
from everstep.trainer.features.inputs.baseline import Baseline
from everstep.trainer.features.inputs.batches.recorder import BatchRecorder
from everstep.trainer.features.inputs.initial_weights import InitialWeights
from everstep.trainer.features.inputs.same_inputs import SameInputs
from everstep.trainer.features.inputs.world import PlannedWorld
from everstep.trainer.features.metrics.gpu_usage.gpu_metrics import forget_peak_memory
from everstep.trainer.features.numerics.guest_guard import GuestGuard
from everstep.trainer.features.reduced_tp.guest import GuestRank
from everstep.trainer.features.reduced_tp.guest_exchange import GuestCheck, GuestExchange
from everstep.trainer.features.reduced_tp.guest_rendezvous import GuestRendezvous
from everstep.trainer.features.snapshots import pinned_buffers
from everstep.trainer.features.steps.phases import Phases
from everstep.trainer.features.steps.skips import Skips
from everstep.trainer.hooks import hooks, library
from everstep.trainer.hooks.bridge.library import Bridge, BridgeMimo
from everstep.trainer.rank.confirmation import confirm_settings
from everstep.trainer.rank.exit_watch import ExitWatch
from everstep.trainer.rank.global_batch import batch_plan, divide_global_batch
from everstep.trainer.rank.later_training import TRAINS_AGAIN, LaterTraining
from everstep.trainer.rank.steps import StepCoordinator
from everstep.trainer.rank.worlds import World
from everstep.trainer.script.tracebacks import is_device_error
from everstep.trainer.votes.soundness import Soundness


def install_hooks(*, is_bridge: bool, is_mimo: bool, banned: Container[str]) -> None:
    """Patch the script's Megatron, once for all generations of this process."""
    if is_bridge:
        library.use(BridgeMimo() if is_mimo else Bridge())
    # This node may have another Megatron than the machine that read the script's flags.
    for note in features.check():
        say(note)
    features.switch_off(banned)
    # The last feature sees what the hooks of all others raise.
    hooks.install([*features.in_order(), BRIDGE_EXITS if is_bridge else EXITS])


def prepare(assignment: RankContext, link: AgentLink, watch: RankMonitor) -> Generation:
    """Connect to the other ranks of a plan, and return this rank's part in it."""
    return (_InGuest if assignment.guest else _InFullReplica)(assignment, link, watch)


class Generation(ABC):
    """A rank's part in one plan. `link` and `watch` belong to the process."""

    def __init__(self, assignment: RankContext, link: AgentLink, watch: RankMonitor) -> None:
        self._assignment = assignment
        self._link = link
        self._watch = watch
        self._interruption = watch.interruption
        self._world = World(assignment, self._interruption)
        self._resources = ExitStack()

    def activate(self) -> None:
        """Make this process the plan's rank. Any earlier generation must be closed."""
        self._resources.callback(self._watch.detach)
        self._resources.callback(hooks.detach_all)
        assignment = self._assignment
        # A warm spare has installed its hooks without a plan.
        features.switch_off(assignment.megatron.banned_features)
        # What the script prints from then on may be about garbage.
        mark = mark_of(assignment.rank, assignment.plan.generation, LEAVES)
        self._interruption.then(lambda: sys.stdout.write(f"{mark}\n"))
        if assignment.guest or assignment.megatron.restore is None:
            # Guests take no snapshots, and loading a checkpoint needs host memory of its own.
            pinned_buffers.release()
        forget_peak_memory()
        is_updated = assignment.megatron.command is not None
        if is_updated and (why := HYPERPARAMETERS.why_off()):
            raise RuntimeError(f"The job's command cannot be changed, because {why}.")
        hooks.attach(library.current(), Hyperparameters(is_updated=is_updated))
        if assignment.plan.left_out:
            hooks.attach(Skips(assignment.plan.left_out))
        self._attach()
        self._watch.attach(self._await_snapshot_copy)

    @abstractmethod
    def running(self) -> AbstractContextManager[None]:
        """Return the context in which the rest of the script runs, and which handles its end."""

    def receive(self, message: Received) -> None:
        """Handle a message from the node's agent. This runs in the connection's thread."""
        if isinstance(message, SettingsChanged):
            # A rank that is about to miss a deadline takes part in no vote.
            adopt(message.values, health=self._assignment.spec.health)

    def close(self) -> None:
        """Release all that belongs to the plan, once the GPU is idle. Raises CannotStay."""
        self._interruption.set()
        try:
            self._resources.close()
        except CannotStay:
            raise
        except Exception as error:
            raise CannotStay(f"ending its plan raised {describe(error)}") from error

    @abstractmethod
    def _attach(self) -> None:
        """Attach the hooks for this rank's role."""

    def _await_snapshot_copy(self) -> None:  # noqa: B027
        """Make later kernels wait for the copy of a snapshot, if this rank takes any."""

    def _meet_guests(self, store: SignedStore) -> GuestRendezvous:
        if why := features.why_no_guests():
            raise GuestUnfit(why)
        return GuestRendezvous(store, self._assignment)


class _InFullReplica(Generation):
    """A rank of a replica at full TP, which has optimizer state and takes snapshots."""

    def _attach(self) -> None:
        assignment = self._assignment
        link = self._link
        watch = self._watch
        self._check_same_features()
        baseline = Baseline(assignment, self._world.store)
        hooks.attach(
            PlannedWorld(assignment.rank, assignment.world_size),
            SameInputs(baseline),
        )
        if assignment.plan.checkpoint is None and assignment.megatron.restore is None:
            hooks.attach(InitialWeights(assignment))
        # A job file or an update may have set it without the launcher's notes.
        if assignment.rank == 0 and (warning := ignored_tolerance(assignment.config)):
            say(warning)
        soundness = Soundness(assignment, self._world.store, self._interruption)
        guests = GuestCheck(assignment, link, _why_guests_unsupported)
        if assignment.plan.guests:
            rendezvous = self._meet_guests(self._world.store_for_guests())
            replicas = divide_global_batch(assignment)
            guests = GuestExchange(
                assignment, link, _why_guests_unsupported, rendezvous, replicas, soundness
            )
        elif not (assignment.has_all_replicas and Deferral.of(assignment.megatron).is_exact):
            divide_global_batch(assignment)
        hooks.attach(Phases(assignment.spec.token))
        if assignment.rank == 0:
            hooks.attach(BatchRecorder(assignment, batch_plan(assignment)))
        self._votes = votes = self._world.votes(soundness.of_launched_work)
        self._resources.callback(votes.close)
        steps = StepCoordinator(assignment, link, watch, votes, guests, self._resources)
        self._steps: StepCoordinator | None = steps
        """It is None from the script's second call of `pretrain` on."""
        self._later = LaterTraining(assignment, link, watch, self._end_first_call)
        self._exit_watch = ExitWatch(assignment, link, self._interruption)
        if baseline.is_new:
            confirm_settings(assignment, link, self._interruption, steps.do_without_snapshots)
        hooks.attach(AfterTraining(steps.report_last_save))
        if assignment.plan.resume_step >= assignment.config.train.steps:
            # Only the script's work after training is left.
            hooks.attach(FinishedData())

    def _await_snapshot_copy(self) -> None:
        if self._steps is not None:
            self._steps.await_snapshot_copy()

    def _end_first_call(self, has_failed: bool) -> ScriptEnded:
        assert self._steps is not None
        ended = self._steps.hand_over(TRAINS_AGAIN, has_failed=has_failed)
        self._steps = None
        return ended

    def _check_same_features(self) -> None:
        """Raise if this rank would skip votes that the others cast, or the other way round."""
        store = self._world.store
        own = features.joint_features()
        # Rank 0 may import Megatron only after a collective, in which it waits for this rank.
        if store.count("ranks with features") == 1:
            store.set("features", own.encode())
        elif own != (first := store.get("features").decode()):
            raise RuntimeError(
                f"This node's Megatron supports other features ({own}) than another's ({first}). "
                "Install the same Megatron on all nodes."
            )

    @contextmanager
    def running(self) -> Iterator[None]:
        try:
            yield
        except Stopped as stop:
            # A signal under torchrun would have killed the script, and freed none of its objects.
            self._stop = stop
            python_exit.drop_users_finalizers()
            python_exit.drop_users_handlers()
            self._resources.callback(_refuse_to_stay)
            _exit_as_python_does()
        except (Exception, SystemExit) as error:
            if self._assignment.plan.guests and isinstance(
                device_error(error), torch.OutOfMemoryError
            ):
                # The GPU is not to blame, and without the buffers for guests the job may fit.
                why = f"a full replica that serves guests raised {describe(error)}"
                raise GuestUnfit(why) from None
            is_own_end = self._watch.is_after_training or sigterm.handled.is_set()
            if is_own_end and not (is_lost_peer(error) or is_device_error(error)):
                self._end_script()
            raise
        else:
            self._end_script()
        if sigterm.forwarded.is_set():
            # The plan is over, and the other ranks may be gone.
            raise Paused
        self._watch.set_after_training(False)
        if self._steps is not None:
            self._steps.script_ended()
            return
        # The first report ends all ranks, and with them the store.
        with suppress(RuntimeError):
            self._votes.cast("leave").result()
        self._later.report_end()

    def _end_script(self) -> None:
        # The script may have caught the error of an aborted collective, and returned.
        self._interruption.check()
        self._resources.callback(_refuse_to_stay)
        if sigterm.handled.is_set():
            sigterm.is_ending.set()
        if sigterm.forwarded.is_set() and self._steps is not None:
            # The job would otherwise end on an older snapshot than the handler's checkpoint.
            self._steps.report_last_save()
        self._watch.set_after_training(True)
        python_exit.join_threads()
        _exit_as_python_does()
        python_exit.finalize_objects()

    def receive(self, message: Received) -> None:
        super().receive(message)
        if steps := self._steps:
            steps.receive(message)
        self._later.receive(message)
        self._exit_watch.receive(message)


class _InGuest(Generation):
    """A rank of a replica at reduced TP, which only computes gradients."""

    def _attach(self) -> None:
        assignment = self._assignment
        store = self._world.store_for_guests()
        hooks.attach(SameInputs(Baseline(assignment, store)))
        rendezvous = self._meet_guests(store)
        replicas = divide_global_batch(assignment)
        soundness = Soundness(assignment, store, self._interruption)
        votes = self._world.votes(soundness.of_launched_work)
        self._resources.callback(votes.close)
        self._numerics = numerics = GuestGuard(assignment, self._link, self._watch, votes)
        self._resources.callback(numerics.close)
        self._guest = GuestRank(
            assignment, self._link, self._watch, rendezvous, replicas, soundness, numerics
        )

    def receive(self, message: Received) -> None:
        super().receive(message)
        self._numerics.receive(message)

    @contextmanager
    def running(self) -> Iterator[None]:
        try:
            yield
            raise RuntimeError("the script ended without training")
        except (Exception, SystemExit) as error:
            self._interruption.check()
            # The full replicas may be able to do what this guest cannot.
            is_unfit = not self._guest.has_computed and not is_device_error(error)
            if is_lost_peer(error) or isinstance(error, InjectedFault):
                raise
            if is_unfit or isinstance(device_error(error), torch.OutOfMemoryError):
                traceback.print_exc()
                guest = self._assignment.guest
                sizes = f"TP{self._assignment.degree}"
                if guest and guest.stages:
                    sizes += f" x PP{guest.stages}"
                if bug := bug_in(error):
                    raise GuestUnfit(f"in a guest at {sizes}, {bug.summary}") from None
                raise GuestUnfit(f"a guest at {sizes} raised {describe(error)}") from None
            raise


def _why_guests_unsupported() -> str:
    flags = library.current().arguments()
    return features.why_no_guests(flags) or features.why_no_padding(flags)


def _refuse_to_stay() -> None:
    raise CannotStay("its script has ended, and Python's exit handlers have run")


def _exit_as_python_does() -> None:
    """Close files and loggers as the interpreter would at exit."""
    python_exit.run_handlers()
    gc.collect()
    sys.stdout.flush()
