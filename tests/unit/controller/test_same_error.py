"""An exception is hopeless once all workers have raised it twice."""

from everstep.elastic.controller.same_error import SameError
from everstep.health.classify import ProcessExited, classify
from everstep.health.events import DeviceId


def verdicts(*failures):
    errors = SameError(workers=2)
    exits = (ProcessExited(DeviceId(0, index), 1, 1, "", raised) for index, raised in failures)
    return [errors.is_hopeless(classify(each, device_healthy=True, now=0)) for each in exits]


def test_twice_from_all_whatever_its_numbers():
    failures = [(index, f"OutOfMemoryError: GPU {index}") for index in (0, 0, 0, 1, 1)]
    assert verdicts(*failures) == [False] * 4 + [True]


def test_other_errors_and_plain_exits_are_tried_again():
    assert not any(verdicts(*[(0, "KeyError"), (1, "OSError"), (0, ""), (1, "")] * 3))
