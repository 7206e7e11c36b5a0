"""A wrapper finds arguments by name, and the function gets them as its caller gave them."""

from types import SimpleNamespace

import pytest

from everstep.trainer.hooks.wrapping import around


def wrapped_with(**changes):
    def function(first, /, second=2, *more, last=None, **others):
        return first, second, more, last, others

    def wrapper(call):
        call.arguments.update(changes)
        return call()

    around(owner := SimpleNamespace(function=function), "function", wrapper)
    return owner.function


def test_every_kind_of_argument_arrives():
    assert wrapped_with()(1, 2, 3, 4, last=5, other=6) == (1, 2, (3, 4), 5, {"other": 6})


@pytest.mark.parametrize(("given", "named"), [((1, 2), {}), ((1,), {"second": 2}), ((1,), {})])
def test_an_argument_is_changed_by_its_name_however_it_was_given(given, named):
    assert wrapped_with(first=7, second=8)(*given, **named) == (7, 8, (), None, {})


def test_an_argument_that_is_given_twice_is_refused():
    with pytest.raises(TypeError, match="second"):
        wrapped_with()(1, 2, second=2)
