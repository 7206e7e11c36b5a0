"""The ranks' reports of which checks for wrong results they run, up to the status."""

from megatron_stage import MegatronStage, shape_of

from everstep.elastic.protocol.proofs import ChecksReported
from everstep.health.events import DeviceId
from everstep.trainer.features.numerics.coverage import states_in
from tests.unit.trainer.views.shown_runs import journal_of, shown


def test_a_check_is_on_only_if_every_rank_runs_it():
    flags = {"replays:", "matrix products:", "matrix products:a", "recomputed activations:b: c"}
    assert states_in(flags | {"optimizer state:d", "optimizer state:e"}) == {
        "replays": "on",
        "matrix products": "off on some GPUs, because a",
        "recomputed activations": "off, because b: c",
        "optimizer state": "off, because d, or e",
    }


def test_status_has_the_latest_report_of_the_present_plan_and_the_journal_no_repeats():
    stage = MegatronStage(shape_of(tensor=3, batch=24))

    def report(generation, state):
        stage.report(0, ChecksReported(generation, stage.ranks[0], {"replays": state}))
        return shown(journal_of(stage))[0]["result checks"]

    assert report(1, "on") == report(1, "on") == "replays: on"
    assert report(1, "off, because") == "replays: off, because"
    assert len(stage.entries("result_checks")) == 2

    stage.commit(4)
    stage.kill(DeviceId(0, 1))
    stage.answer()
    stage.run()
    assert report(1, "on") == "not reported yet"
