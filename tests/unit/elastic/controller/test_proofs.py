"""What the ranks' proofs of wrong results lead to, with the real reporter and controller."""

import dataclasses
from unittest.mock import Mock

import pytest
from builders import failed
from megatron_stage import MegatronStage, shape_of
from msgspec.structs import replace

from everstep.elastic.checkpoint.ids import CheckpointId
from everstep.elastic.config.numerics import RerunConfig
from everstep.elastic.controller.results.proofs import (
    FINAL_STEPS,
    NEEDED_PROOFS,
    TRIAL_STEPS,
    WINDOWS_KEPT,
)
from everstep.elastic.controller.state.saves import NO_SAVES
from everstep.elastic.protocol.anomalies import AnomalyKind, Diagnosis, Remedy
from everstep.elastic.protocol.attempts import FailureRecord
from everstep.elastic.protocol.journal.entry import JournalEntry
from everstep.elastic.protocol.journal.failures import FailureEntry
from everstep.elastic.protocol.journal.journaled import Journaled
from everstep.elastic.protocol.journal.training import CheckOffEntry, GpuProvenEntry, ProofEntry
from everstep.elastic.protocol.messages import (
    Anomaly,
    Fence,
    Quiesce,
    RollbackRequested,
    WriteSnapshot,
)
from everstep.elastic.protocol.proofs import CheckLevelChanged, Proof, ProofKind
from everstep.elastic.protocol.recovery_checks import StepResult
from everstep.elastic.protocol.snapshots import SnapshotId
from everstep.elastic.run_files.hardware_faults import is_hardware_fault
from everstep.elastic.run_files.proof_history import ProofHistory
from everstep.health.events import DeviceId, FaultKind
from everstep.trainer.base.interruption import Interruption
from everstep.trainer.features.numerics.proofs import RAISED_SHARE, USUAL_SHARE, Proofs
from everstep.trainer.views.event_text import describe
from everstep.trainer.views.spikes_text import spike_rows

FAULTY = DeviceId(1, 1)
OTHER = DeviceId(2, 0)
THIRD = DeviceId(0, 1)
DAY = RerunConfig().transient_window_seconds
PIPELINE = {"shape": shape_of(tensor=1, stages=4, replicas=1), "per_node": 2}
"""A job that needs all of its GPUs."""
any_leader = pytest.mark.parametrize("successors", [False, True], ids=["one", "many leaders"])


class Job(MegatronStage):
    """A job on these `hosts`, whose journal begins with the findings of an `earlier` one.

    Without one, it begins with `journal`.
    """

    def __init__(self, *args, hosts="abcd", earlier=None, journal=(), **kwargs):
        self._hosts = hosts
        self._reporters = {}
        self.step = 0
        kept = ProofEntry | GpuProvenEntry | CheckOffEntry
        entries = [it for it in earlier.effects if isinstance(it, kept)] if earlier else journal
        super().__init__(*args, journaled=Journaled(entries), **kwargs)

    def record(self, node, **fields):
        super().record(node, host=self._hosts[node], **fields)

    def rank(self, device):
        """Return the `Proofs` of a rank, which has got all orders so far, the oldest last."""
        key = self.plan.generation, self.ready[device]
        if key not in self._reporters:
            given = {"spec.member": key[1], "config.rerun": self.reruns}
            assignment = Mock(plan=self.plan, megatron=self.plan.megatron, **given)
            link = Mock(send=lambda message: self.report(device.node, message))
            self._reporters[key] = Proofs(assignment, link, Interruption())
        for order in reversed(self.sent(CheckLevelChanged)):
            self._reporters[key].receive(order)
        return self._reporters[key]

    def prove(self, device, times=1, kind=ProofKind.PRODUCT):
        for _ in range(times):
            self.rank(device).report(Proof(kind, self.step, "a product", 512.0, 2.0))
        self.wait()

    def train(self, steps=TRIAL_STEPS):
        for _ in range(steps):
            self.commit(self.step)
            self.step += 1
            self.wait()

    def recover(self):
        self.answer()
        self.run()
        self.step = self.plan.resume_step

    def obey_fence(self, **fields):
        self.report_fence(**fields)
        self.recover()

    def report_fence(self, **fields):
        report = failed(self.sent(Fence)[-1].member, self.now)
        self.fail(
            replace(
                report, failure=dataclasses.replace(report.failure, kind=FaultKind.SDC), **fields
            )
        )

    def replayed(self, diagnosis, *devices):
        found = AnomalyKind.GRAD_NORM, diagnosis, Remedy.REDO, tuple(map(self.ready.get, devices))
        which = self.plan.generation, self.ranks[0], self.step, 3
        stops = diagnosis is Diagnosis.PERSISTENT
        self.report(0, Anomaly(*which, *found, "why", self.now, self.now, has_stopped=stops))

    def flip(self, device):
        member = self.ready[device]
        which = self.plan.generation, member, self.step, 5
        found = (
            AnomalyKind.WEIGHTS,
            Diagnosis.TRANSIENT,
            Remedy.ROLLBACK,
            (member,),
            "bit 3 flipped",
        )
        back = {"sound_before": self.step, "has_stopped": True}
        self.report(device.node, Anomaly(*which, *found, self.now, self.now, **back))
        self.wait()

    def keep_proving(self, device, steps):
        for _ in range(steps):
            self.prove(device)
            self.train(1)

    @property
    def fenced(self):
        return [fence.member.device for fence in self.sent(Fence)]

    @property
    def training(self):
        return {member.device for member in self.ranks}

    @property
    def banned(self):
        return [ban.what for record in self.sent(FailureRecord)[-1:] for ban in record.bans]

    @property
    def all_entries(self):
        return [it for it in self.effects if isinstance(it, JournalEntry)]

    @property
    def output(self):
        return "\n".join(filter(None, map(describe, self.all_entries)))


def convicted(kind=ProofKind.PRODUCT, **options):
    """Return a job that has saved step 3, and whose GPU `FAULTY` gave two proofs in step 6."""
    job = Job(**options)
    job.train(4)
    job.finalize(3)
    job.train(2)
    job.prove(FAULTY, 2, kind)
    job.train()
    return job


@any_leader
def test_two_proofs_remove_the_gpu_and_the_job_returns_to_the_checkpoint_before_them(successors):
    job = convicted(successors=successors)
    assert job.fenced == [FAULTY]
    (entry,) = job.entries("gpu_proven")
    assert (entry["step"], entry["last_step"], entry["checkpoint"]) == (6, 11, 3)
    (anomaly,) = job.entries("anomaly")
    assert (anomaly["device"], anomaly["diagnosis"]) == (str(FAULTY), "persistent")
    job.obey_fence()
    assert job.plan.resume_step == 4 and not job.plan.left_out and FAULTY not in job.training
    assert job.rank(THIRD).share == USUAL_SHARE and job.rank(THIRD).doubtful_since == 6
    assert len(job.entries("proof")) == 2 and len(job.fenced) == 1


@pytest.mark.parametrize("proofs", [0, 2])
def test_a_step_of_the_faulty_gpu_is_no_reference_for_the_check_of_a_recovery(proofs):
    job = Job()
    job.prove(FAULTY, proofs)
    job.train()
    job.snapshot(job.step)
    job.results[SnapshotId(1, job.step)] = (StepResult(job.step, 5.0, 2.0, 24),)
    job.kill(FAULTY)
    job.answer()
    assert (job.plan.megatron.check.known is None) == bool(proofs)


def test_output_and_counts_have_the_values_the_gpu_and_the_doubtful_iterations():
    job = convicted()
    job.wait()
    job.obey_fence()
    assert "GPU node1/1 has computed wrongly: in iteration 7, a product gave 512.0 " in job.output
    assert "spoiled iterations 7-12, after the checkpoint of iteration 4." in job.output
    assert "The job needs" not in job.output
    history = ProofHistory()
    for effect in job.effects:
        history.add(effect)
    assert (history.proofs, history.proven_gpus, history.transient_errors) == (2, 1, 0)


@any_leader
def test_one_proof_only_makes_all_ranks_check_more_for_a_day(successors):
    job = Job(successors=successors)
    assert job.rank(OTHER).share == USUAL_SHARE
    job.prove(FAULTY)
    job.train(2 * TRIAL_STEPS)
    assert not job.fenced and job.rank(OTHER).share == job.rank(FAULTY).share == RAISED_SHARE
    job.now += DAY
    job.train(1)
    assert job.rank(OTHER).share == USUAL_SHARE and job.rank(OTHER).doubtful_since is None
    job.prove(FAULTY)
    job.train()
    assert not job.fenced


def test_proofs_of_two_kinds_do_not_add_up_since_one_error_may_cause_both():
    job = Job()
    for kind in ProofKind.PRODUCT, ProofKind.RECOMPUTATION:
        job.prove(FAULTY, kind=kind)
    job.train()
    assert not job.fenced


@any_leader
def test_transient_errors_raise_the_share_and_blame_nobody(successors):
    job = Job(successors=successors)
    for _ in range(10):
        job.replayed(Diagnosis.TRANSIENT, FAULTY)
        job.train(1)
    assert job.rank(OTHER).share == RAISED_SHARE and not job.fenced and not job.banned


@any_leader
def test_a_check_that_many_gpus_fail_goes_off_and_spares_the_first_to_report(successors):
    job = Job(successors=successors)
    job.prove(FAULTY, 2)
    job.train(TRIAL_STEPS - 1)
    job.prove(OTHER)
    job.train(2 * TRIAL_STEPS)
    job.prove(THIRD)
    job.train()
    assert not job.fenced and job.plan.generation == 1
    assert job.banned == ["the check of products"] and "blames no GPU" in job.output
    rank = job.rank(FAULTY)
    assert (rank.share, rank.is_on(ProofKind.RECOMPUTATION)) == (0, True)
    assert Job(earlier=job).rank(FAULTY).share == 0


def test_two_gpus_are_many_if_a_pipeline_stage_has_few():
    job = Job(shape_of(tensor=1, stages=3, replicas=2), per_node=2)
    job.prove(FAULTY, 2)
    job.prove(OTHER, 2)
    job.train()
    assert job.entries("check_off") and not job.fenced


def test_a_stray_proof_elsewhere_only_delays_the_removal():
    job = Job()
    job.prove(OTHER)
    for _ in range(3):
        job.prove(FAULTY)
        job.train()
    assert not job.fenced
    job.prove(FAULTY)
    job.train()
    assert job.fenced == [FAULTY]


@pytest.mark.parametrize("is_proof_first", [True, False])
def test_proofs_from_a_replay_need_no_trial(is_proof_first):
    job = Job()
    job.train(2)
    if is_proof_first:
        job.prove(FAULTY, 2)
    job.replayed(Diagnosis.PERSISTENT, FAULTY)
    job.prove(FAULTY, 2)
    assert job.fenced == [FAULTY]


def test_the_next_allocation_avoids_the_gpu_under_its_new_number_until_it_is_forgotten():
    earlier = convicted()
    job = Job(earlier=earlier, hosts="bacd", now=2 * DAY)
    assert DeviceId(0, 1) not in job.training and FAULTY in job.training and not job.fenced
    job = Job(earlier=earlier, now=(WINDOWS_KEPT + 1) * DAY)
    assert FAULTY in job.training and not job.banned


def test_proofs_add_up_across_allocations():
    earlier = Job()
    earlier.train(100)
    earlier.prove(FAULTY)
    job = Job(earlier=earlier, hosts="bacd")
    job.prove(DeviceId(0, 1))
    job.train()
    assert job.fenced == [DeviceId(0, 1)]


@pytest.mark.parametrize("fault", [None, 1], ids=["real", "injected"])
def test_a_new_worker_brings_the_gpu_back_only_after_an_injected_fault(fault):
    job = convicted()
    (fence,) = job.sent(Fence)
    job.obey_fence(fault=fault)
    job.train()
    job.replace(fence.member)
    job.wait()
    assert job.banned == ([] if fault else [str(FAULTY)])
    job.replace(job.kill(DeviceId(2, 1)))
    job.recover()
    assert (FAULTY in job.training) == bool(fault)


@any_leader
def test_wrong_products_remove_a_needed_gpu_like_broken_hardware_after_more_proofs(successors):
    job = convicted(**PIPELINE, successors=successors)
    job.keep_proving(FAULTY, NEEDED_PROOFS - 3)
    assert not job.fenced and job.rank(THIRD).share == RAISED_SHARE
    job.prove(FAULTY)
    assert job.fenced == [FAULTY] and "is faulty, and is removed" in job.output
    job.report_fence()
    job.answer()
    job.wait()
    assert job.plan.generation == 1 and "the job needs 4 GPUs and has 3" in job.output
    (failure,) = (it for it in job.effects if isinstance(it, FailureEntry))
    assert is_hardware_fault(failure, Journaled(job.all_entries), Mock())
    job.wait(job.limits.spawn_timeout_seconds)
    assert job.finish and "the job needs 4 GPUs and has 3" in job.finish.reason


def test_two_proofs_suffice_for_a_needed_gpu_if_a_replay_has_cleared_all_others():
    job = Job(**PIPELINE)
    job.train(2)
    job.prove(FAULTY, 2)
    job.replayed(Diagnosis.PERSISTENT, FAULTY)
    job.wait()
    assert job.fenced == [FAULTY]


def test_two_proofs_suffice_once_a_spare_has_come():
    job = convicted(**PIPELINE, spares=1, late=[2])
    job.record(2)
    job.wait()
    assert job.fenced == [FAULTY]


def test_rare_false_proofs_do_not_stop_a_job_that_needs_the_first_gpu_to_give_them():
    job = convicted(**PIPELINE)
    job.train(2 * FINAL_STEPS)
    job.prove(THIRD)
    assert job.entries("check_off") and not job.fenced


def test_a_job_trains_on_with_its_only_gpu_since_no_other_can_confirm_the_check():
    job = Job(shape_of(tensor=1, stages=1, replicas=1), per_node=1)
    job.keep_proving(DeviceId(0, 0), 2 * NEEDED_PROOFS)
    assert not job.fenced and "stays until another can replace it" in job.output


def test_a_later_allocation_that_needs_the_same_gpu_trains_with_a_warning():
    earlier = convicted(**PIPELINE)
    earlier.keep_proving(FAULTY, NEEDED_PROOFS - 2)
    job = Job(**PIPELINE, earlier=earlier)
    job.keep_proving(FAULTY, 2 * NEEDED_PROOFS)
    assert earlier.fenced == [FAULTY] and not job.fenced and FAULTY in job.training
    assert [ban.is_in_use for ban in job.sent(FailureRecord)[-1].bans] == [True]


def replaced_in_a_small_job(steps, **options):
    """Return a job in which two GPUs are many, so many `steps` beyond its removal of `FAULTY`."""
    shape = shape_of(tensor=1, stages=3, replicas=2)
    job = convicted(shape=shape, per_node=2, spares=2, **options)
    removed_in = job.step
    job.obey_fence()
    job.train(removed_in - job.step + steps)
    return job


@any_leader
def test_a_much_later_proof_elsewhere_is_a_case_of_its_own(successors):
    job = replaced_in_a_small_job(FINAL_STEPS, successors=successors)
    job.prove(OTHER, 2)
    job.train()
    assert not job.entries("check_off") and job.fenced == [FAULTY, OTHER]
    assert str(FAULTY) in job.banned


def test_a_final_conviction_outlasts_the_check_also_in_the_next_allocation():
    job = replaced_in_a_small_job(FINAL_STEPS)
    job.prove(OTHER)
    job.prove(THIRD)
    for each in job, Job(earlier=job):
        assert each.banned == [str(FAULTY), "the check of products"]


def test_a_proof_soon_after_a_removal_still_puts_the_check_in_doubt():
    job = replaced_in_a_small_job(FINAL_STEPS - 1)
    job.prove(OTHER)
    assert job.banned == ["the check of products"]


def test_a_conviction_that_another_proof_has_followed_closely_does_not_become_final():
    job = convicted()
    job.obey_fence()
    job.prove(OTHER)
    job.train(FINAL_STEPS)
    job.prove(THIRD)
    assert job.banned == ["the check of products"]


def after_flips(*devices, **options):
    job = Job(**options)
    for device in devices:
        if job.step:
            job.recover()
        job.train(2)
        job.flip(device)
    return job


@any_leader
def test_a_second_flip_removes_the_gpu_before_the_job_runs_out_of_rollbacks(successors):
    assert not after_flips(FAULTY, successors=successors).fenced
    job = after_flips(FAULTY, FAULTY, successors=successors)
    assert job.fenced == [FAULTY] and "bit 3 flipped" in job.output
    job.obey_fence()
    assert job.plan.resume_step == 0 and FAULTY not in job.training


def test_flips_on_many_gpus_switch_that_check_off():
    job = after_flips(FAULTY, OTHER, THIRD)
    job.recover()
    assert not job.fenced and not job.rank(OTHER).is_on(ProofKind.FLIP)


@any_leader
def test_a_flip_that_recurs_is_no_proof_and_switches_that_check_off(successors):
    job = after_flips(FAULTY, successors=successors)
    step = job.step
    job.recover()
    which = job.plan.generation, job.ready[FAULTY], step, 5
    found = AnomalyKind.WEIGHTS, Diagnosis.CORRECT, Remedy.CONTINUE, (), "bit 3 flipped"
    job.report(FAULTY.node, Anomaly(*which, *found, job.now, job.now))
    job.train(2)
    assert job.plan.generation == 2
    job.flip(FAULTY)
    job.recover()
    assert not job.fenced and not job.rank(FAULTY).is_on(ProofKind.FLIP)


def test_the_status_drops_a_withdrawn_proof_and_keeps_those_of_other_checks():
    history = ProofHistory()
    for effect in convicted().effects:
        history.add(effect)
    off = CheckOffEntry(generation=1, kind="flip", gpus=(), found_at=9.0, reason="it recurs")
    history.add(off)
    assert history.last_proof.gpu == history.last_proven.gpu
    history.add(replace(off, kind="product", gpus=(history.last_proven.gpu,)))
    assert history.last_proof is history.last_proven is None


def test_flips_do_not_remove_a_needed_gpu():
    job = after_flips(FAULTY, FAULTY, **PIPELINE)
    job.recover()
    assert not job.fenced and FAULTY in job.training and job.banned == [str(FAULTY)]


@any_leader
def test_wrong_recomputations_leave_a_needed_gpu_in_the_job_until_a_spare_comes(successors):
    kind = ProofKind.RECOMPUTATION
    job = convicted(kind, **PIPELINE, spares=1, late=[2], successors=successors)
    assert not job.fenced and job.plan.generation == 1 and job.banned == [str(FAULTY)]
    assert "stays until another can replace it" in job.output
    job.record(2)
    job.wait()
    job.recover()
    assert job.plan.generation == 2 and FAULTY not in job.training


def doubt_in_status(job):
    history = ProofHistory()
    for entry in job.all_entries:
        history.add(entry)
    status = Mock(last_proven_gpu=history.last_proven, returned_to=history.returned_to)
    status.configure_mock(spike_since=None, last_rollback=None, skipped_batches=())
    return dict(spike_rows(status)).get("doubtful")


def requeued(earlier, saved, **options):
    """Return the next allocation, with the whole journal and the checkpoint of the step `saved`."""
    checkpoint = CheckpointId(saved, earlier.plan.generation)
    shape = earlier.shape.with_megatron(first_step=saved + 1, saved=checkpoint)
    job = Job(shape, journal=earlier.all_entries, **options)
    job.step = saved + 1
    return job


@any_leader
@pytest.mark.parametrize("fault", [None, 1], ids=["real", "injected"])
def test_the_job_returns_once_and_gives_up_its_later_checkpoints(successors, fault):
    job = convicted(successors=successors)
    job.finalize(10)
    job.saved_steps = 3, 10
    assert "iterations 7-12, after the checkpoint of iteration 4. These are" in doubt_in_status(job)
    job.obey_fence(fault=fault)
    assert (job.plan.resume_step, job.plan.megatron.abandoned) == (4, 12)
    assert "node1/1 has computed wrongly in iteration 7" in job.output
    assert doubt_in_status(job) == (
        "because of node1/1: the job has returned to iteration 4, before its first proof. Errors "
        "may have begun earlier. To go back further, run `everstep rollback RUN_DIR --to 3`."
    )
    job.saved_steps = (3,)
    job.train(10)
    job.kill(OTHER)
    job.recover()
    assert job.plan.resume_step == 14 and len(job.sent(Quiesce)) == 2


@any_leader
def test_a_failure_before_the_first_step_after_the_return_loads_no_later_checkpoint(successors):
    job = convicted(successors=successors)
    job.finalize(10)
    job.saved_steps = 3, 10
    job.report_fence()
    job.answer()
    job.kill(OTHER)
    job.answer()
    assert (job.plan.generation, job.plan.resume_step, job.plan.megatron.abandoned) == (3, 4, 12)


@any_leader
def test_a_snapshot_before_the_proof_is_written_before_later_checkpoints_go(successors):
    job = convicted(successors=successors)
    job.finalize(10)
    job.snapshot(5)
    job.snapshot(6)
    job.report_fence()
    job.answer()
    assert [order.snapshot.step for order in job.sent(WriteSnapshot)][-1] == 5
    job.write_snapshot()
    assert job.plan.resume_step == 6


@any_leader
def test_a_proof_after_the_newest_state_needs_no_rollback(successors):
    job = Job(successors=successors)
    job.train(2)
    job.prove(FAULTY, 2)
    job.replayed(Diagnosis.PERSISTENT, FAULTY)
    job.wait()
    job.obey_fence()
    job.train()
    assert job.plan.resume_step == 2 and not job.entries("rollback")
    assert job.controller.generation == job.plan.generation
    assert "has returned to iteration 2" in doubt_in_status(job)


@any_leader
def test_an_earlier_proof_of_another_kind_counts_and_ends_the_rerun(successors):
    job = Job(successors=successors)
    for step in 1, 3:
        job.train(2)
        job.finalize(step)
        job.prove(FAULTY, kind=ProofKind.RECOMPUTATION if step == 1 else ProofKind.PRODUCT)
    job.prove(FAULTY)
    job.replayed(Diagnosis.PERSISTENT, FAULTY)
    job.wait()
    job.obey_fence()
    assert (job.plan.resume_step, job.plan.pending_rerun) == (2, None)


def test_a_job_that_has_yet_to_save_returns_to_its_start():
    job = Job()
    job.train(2)
    job.prove(FAULTY, 2)
    job.train()
    job.obey_fence()
    assert job.plan.resume_step == 0 and "none of its errors are left" in doubt_in_status(job)


def test_a_job_that_needs_the_gpu_and_returns_to_its_start_may_be_requeued():
    job = Job(**PIPELINE)
    job.train(2)
    job.keep_proving(FAULTY, NEEDED_PROOFS + TRIAL_STEPS)
    job.report_fence()
    job.answer()
    job.wait(job.limits.spawn_timeout_seconds)
    assert job.finish.outcome == "interrupted" and not job.sent(WriteSnapshot)


@any_leader
@pytest.mark.parametrize("why", ["no --save", "saved since", "deleted"])
def test_without_an_earlier_state_the_job_trains_on_and_says_so(successors, why):
    job = Job(successors=successors, **({"checkpoints": NO_SAVES} if why == "no --save" else {}))
    job.train(6)
    if why == "deleted":
        job.finalize(5)
    job.prove(FAULTY, 2)
    job.train()
    if why != "no --save":
        job.finalize(9)
        job.saved_steps = (9,)
    job.obey_fence()
    job.train()
    assert (job.plan.generation, job.plan.resume_step) == (2, 11) and not job.finish
    assert not job.plan.megatron.abandoned and not job.entries("steps_corrupt")
    assert "in iteration 7. The job has no earlier state to return to" in job.output
    assert "These are still in the weights" in doubt_in_status(job)


@any_leader
def test_proofs_that_are_withdrawn_before_the_next_plan_cost_no_steps(successors):
    job = convicted(successors=successors)
    job.report_fence()
    job.prove(OTHER)
    job.prove(THIRD)
    job.answer()
    assert job.entries("check_off") and job.plan.resume_step == 11
    assert doubt_in_status(job) is None and not job.entries("errors_kept")


@any_leader
def test_a_requeue_before_the_return_only_postpones_it(successors):
    earlier = convicted()
    earlier.finalize(10)
    job = requeued(earlier, 10, successors=successors)
    job.wait()
    job.recover()
    assert (job.plan.resume_step, job.plan.megatron.abandoned) == (4, 12)
    job.train()
    assert len(job.sent(Quiesce)) == 1


def test_a_requeue_after_the_return_does_not_repeat_it():
    earlier = convicted()
    earlier.obey_fence()
    earlier.train(10)
    earlier.finalize(13)
    job = requeued(earlier, 13)
    job.train()
    assert job.plan.resume_step == 14 and not job.sent(Quiesce)


@any_leader
def test_the_job_returns_for_a_gpu_that_it_has_left_behind_during_its_trial(successors):
    earlier = Job()
    earlier.train(4)
    earlier.finalize(3)
    earlier.prove(FAULTY, 2)
    earlier.train(2)
    earlier.finalize(5)
    job = requeued(earlier, 5, hosts="wxyz", successors=successors)
    job.train(TRIAL_STEPS + 1)
    job.recover()
    assert job.plan.resume_step == 4 and not job.fenced


@any_leader
def test_the_return_leaves_the_limit_of_rollbacks_to_corrupt_weights(successors):
    job = convicted(reruns=RerunConfig(max_rollbacks=1), successors=successors)
    job.obey_fence()
    job.train(2)
    job.weights_differ(6, 6)
    assert job.plan.generation == 3 and not job.finish


def test_a_request_is_served_if_the_job_has_no_state_before_the_proof():
    job = Job()
    job.prove(FAULTY, 2)
    job.train()
    job.finalize(2)
    job.handle(RollbackRequested("r", 3, ()))
    job.obey_fence()
    assert job.plan.resume_step == 3


def test_a_rank_sends_two_proofs_a_step_and_none_once_it_is_interrupted():
    job = Job()
    link = Mock()
    assignment = Mock(megatron=job.plan.megatron)
    proofs = Proofs(assignment, link, interruption := Interruption())
    for step in (0, 0, 0, 0, 1):
        proofs.report(Proof(ProofKind.PRODUCT, step, "a product", 1.0, 2.0))
    interruption.set()
    proofs.report(Proof(ProofKind.PRODUCT, 2, "a product", 1.0, 2.0))
    assert [[*call.args[0].proofs] for call in link.send.call_args_list] == [[1], [1, 2], [2, 3]]


def test_without_reruns_the_ranks_check_nothing():
    rank = Job(reruns=RerunConfig(enabled=False)).rank(FAULTY)
    assert rank.share == 0 and not any(map(rank.is_on, ProofKind))
