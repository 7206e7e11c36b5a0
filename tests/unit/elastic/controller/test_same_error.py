"""A crash that follows its step from GPU to GPU halts the job."""

from signal import SIGKILL, SIGSEGV

import pytest
from builders import committed
from stage import running

from everstep.elastic.controller.events import Finish
from everstep.elastic.controller.same_error import SameError
from everstep.elastic.protocol.messages import Failed, RecoveryPhase
from everstep.health.classify import ProcessExited, classify
from everstep.health.events import DeviceId


def crash(index, raised="IndexError", status=1, node=0):
    exited = ProcessExited(DeviceId(node, index), 1, status, "", raised)
    return classify(exited, device_healthy=True, now=0)


def verdicts(*attempts, workers=8, nodes=1, steps=(5,) * 9):
    """After each attempt, which is a list of the crashes in one generation."""
    errors = SameError(workers, nodes)
    return [
        [errors.is_hopeless(each, steps[generation], generation) for each in crashes][-1]
        for generation, crashes in enumerate(attempts)
    ]


def test_the_third_attempt_is_the_last_whatever_the_numbers_in_the_error():
    attempts = [[crash(index, f"OutOfMemoryError: GPU {index}")] for index in (0, 1, 0)]
    assert verdicts(*attempts) == [False, False, True]
    assert verdicts(*([crash(index, "", -SIGSEGV)] for index in range(3)))[-1]


def test_gpus_that_fail_in_turn_are_not_taken_for_a_bug():
    assert not any(verdicts(*([crash(index)] for index in range(3)), nodes=2))
    assert verdicts(*([crash(0, node=node)] for node in (0, 0, 1)), nodes=2)[-1]
    ecc = "AcceleratorError: CUDA error: uncorrectable ECC error encountered"
    assert not any(verdicts(*([crash(0, ecc, node=node)] for node in range(3)), nodes=3))


def test_many_gpus_that_fail_at_once_are_one_attempt():
    assert not any(verdicts([crash(index) for index in range(6)], [crash(6), crash(7)]))


def test_a_gpu_that_always_crashes_is_no_bug_of_the_job_unless_all_do():
    assert not any(verdicts(*[[crash(0)]] * 5))
    assert verdicts(*[[crash(0), crash(1)]] * 3, workers=2)[-1]


@pytest.mark.parametrize(
    ("attempts", "steps"),
    [
        ([[crash(index)] for index in range(3)], (5, 6, 7)),
        ([[crash(0, "KeyError")], [crash(1, "OSError")], [crash(2, "KeyError")]], (5, 5, 5)),
        ([[crash(index, "", -SIGKILL)] for index in range(3)], (5, 5, 5)),
    ],
    ids=["other steps", "other errors", "kills"],
)
def test_unrelated_crashes_are_recovered_from(attempts, steps):
    assert not any(verdicts(*attempts, steps=steps))


def test_the_job_halts_in_any_step_and_names_the_error():
    stage = running(tensor=1, replicas=4)
    stage.steps(3)
    for node in range(2):
        stage.handle(Failed(crash(0, node=node), None, None, None))
        stage.answers(dict.fromkeys(stage.placed[1:], committed(3)))
        stage.phases(*RecoveryPhase)
    effects = stage.handle(Failed(crash(0, node=2), None, None, None))
    (finish,) = (each for each in effects if isinstance(each, Finish))
    assert finish.outcome == "halted"
    assert "3 attempts of step 4 crashed" in finish.reason and "IndexError" in finish.reason
