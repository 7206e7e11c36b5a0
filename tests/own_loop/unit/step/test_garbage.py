"""Garbage is collected between steps, and at no other time."""

import gc
import weakref

from everstep.trainer.own_loop.step.garbage import FULL_COLLECTION_STEPS, manual_collection


class Cycle:
    def __init__(self):
        self.itself = self


def test_young_cycles_go_after_each_step_and_old_ones_in_a_full_collection():
    with manual_collection() as collect:
        kept, young = Cycle(), weakref.ref(Cycle())
        lists = [[] for _ in range(2 * gc.get_threshold()[0])]
        assert lists and young() is not None
        collect(1)
        assert young() is None
        old = weakref.ref(kept)
        del kept
        collect(FULL_COLLECTION_STEPS - 1)
        assert old() is not None
        collect(FULL_COLLECTION_STEPS)
        assert old() is None
    assert gc.isenabled()


def test_a_collector_that_the_user_turned_off_stays_off():
    gc.disable()
    try:
        with manual_collection() as collect:
            cycle = weakref.ref(Cycle())
            collect(FULL_COLLECTION_STEPS)
        assert cycle() is not None and not gc.isenabled()
    finally:
        gc.enable()
