"""What one process changes in its variables reaches another, wherever the script keeps them."""

import re
import sys
from copy import deepcopy
from types import ModuleType

import pytest
import torch

from everstep.trainer.features.in_place.records import ABSENT
from everstep.trainer.features.reduced_tp.guest_model.variables import Variables, assign

SOURCE = """
import argparse, collections, dataclasses, functools, torch

@dataclasses.dataclass
class Schedule:
    rate: float = 1.0
    stage = "early"

def counter():
    count = 0
    def step(by=0):
        nonlocal count
        count += by
        return count
    return step

is_late = False
args = argparse.Namespace(terms={"z": 0.0}, old=1)
schedules = [Schedule()]
window = collections.deque([1, 2], maxlen=2)
tasks = {"a"}
count = counter()
loss = functools.partial(max, default=0)
layer = torch.nn.Linear(2, 2)
layer.register_buffer("gain", torch.ones(2), persistent=False)
table = torch.zeros(5000)
step_timer = 0
"""
CHANGES = {
    "is_late = True": "is_late",
    "fresh = 3": "fresh",
    "args.terms['z'] = 0.5": "args.terms",
    "del args.old": "sorted(vars(args))",
    "schedules[0].rate = 2.0": "schedules",
    "schedules.append(4)": "schedules",
    "schedules.clear()": "schedules",
    "schedules.append(4); schedules = []": "schedules",
    "Schedule.stage = 'late'": "Schedule.stage",
    "window.append(3)": "list(window)",
    "tasks.symmetric_difference_update('ab')": "tasks",
    "count(5)": "count()",
    "loss.keywords['default'] = 7": "loss([])",
    "layer.eval()": "layer.training",
    "layer.gain.data.fill_(3)": "layer.gain.tolist()",
    "table.add_(1)": "table.sum().item()",
}


def start_script(monkeypatch):
    monkeypatch.setitem(sys.modules, "phases", module := ModuleType("phases"))
    exec(SOURCE, vars(module))
    return vars(module)


def sent(change):
    return change if change.value is ABSENT else change._replace(value=deepcopy(change.value))


def watch(names):
    roots = {"layer 1": names["layer"]}
    return Variables(roots, lambda name, _: name.startswith("phases"), re.compile("timer"))


@pytest.mark.parametrize(("statement", "expression"), CHANGES.items())
def test_a_change_reaches_another_process(statement, expression, monkeypatch):
    variables = watch(full := start_script(monkeypatch))
    exec(statement, full)
    changes = variables.changes()
    assert changes
    assert not variables.changes()

    guest = start_script(monkeypatch)
    for change in changes:
        assign({"layer 1": guest["layer"]}, sent(change))

    assert repr(eval(expression, guest)) == repr(eval(expression, full))


def test_accepted_equal_and_unwatched_values_are_no_changes(monkeypatch):
    variables = watch(names := start_script(monkeypatch))
    exec("is_late = True; layer.gain.add_(1)", names)
    variables.accept()
    exec("schedules[0].rate = float('1'); step_timer += 1", names)
    assert not variables.changes()


def test_a_replaced_object_is_watched_instead_of_the_old_one(monkeypatch):
    variables = watch(names := start_script(monkeypatch))
    exec("before = schedules[0]; schedules = [Schedule()]", names)
    variables.accept()
    del names["before"]
    variables.accept()
    names["schedules"][0].rate = 3.0
    assert [(str(it), it.value) for it in variables.changes()] == [("phases.schedules.0.rate", 3)]


@pytest.mark.parametrize(
    "statements",
    [
        ["current = schedules[0]", "current.rate = 3.0"],
        [
            "schedules.append(Schedule())",
            "del schedules[0]",
            "(current := schedules[0]).rate = 3.0",
        ],
        ["current = [layer.gain]", "layer.gain.add_(1)"],
    ],
)
def test_an_object_that_the_loop_has_given_a_second_name_is_followed(statements, monkeypatch):
    variables = watch(full := start_script(monkeypatch))
    guest = start_script(monkeypatch)
    for statement in statements:
        exec(statement, full)
        for change in variables.changes():
            assign({"layer 1": guest["layer"]}, sent(change))

    assert repr([guest["current"], guest["schedules"]]) == repr(
        [full["current"], full["schedules"]]
    )


def test_an_untouched_tensor_with_nan_is_no_change(monkeypatch):
    names = start_script(monkeypatch)
    names["layer"].gain.fill_(float("nan"))
    assert not watch(names).changes()


def test_a_module_that_the_loop_imports_late_has_its_values_given(monkeypatch):
    variables = watch(start_script(monkeypatch))
    monkeypatch.setitem(sys.modules, "phases_late", late := ModuleType("phases_late"))
    late.weight = 0.5
    assert [(str(it), it.value) for it in variables.changes()] == [("phases_late.weight", 0.5)]


def test_another_stages_layer_is_passed_over_and_a_padded_tensor_is_refused(monkeypatch):
    variables = watch(names := start_script(monkeypatch))
    names["layer"].gain.add_(1)
    (change,) = variables.changes()
    assign({}, change)
    padded = torch.nn.Module()
    padded.register_buffer("gain", torch.ones(3))
    with pytest.raises(ValueError, match="gain has another shape"):
        assign({"layer 1": padded}, change)
