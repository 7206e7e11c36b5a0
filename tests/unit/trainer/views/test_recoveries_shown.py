"""What a recovery has kept, in the status, the live view, the metrics and the dry run."""

from everstep.trainer.config.megatron import MegatronConfig
from everstep.trainer.views.recoveries_text import how_ranks_recover
from tests.unit.trainer.views.shown_runs import after_a_loss, journal_of, shown

KEPT = {
    **{"event": "ranks_kept", "at": 1.0, "generation": 2},
    **{"ranks": 6, "kept_ranks": 4, "warm_spares": 1, "communicators": 9, "kept_communicators": 2},
    **{"reasons": ["an abort did not return"], "seconds": {"leave": 30.0, "first_step": 12.0}},
}
READY = {
    "event": "workers_ready",
    "at": 1.0,
    "node": 0,
    "life": 1,
    "ready": ["node0/1#1", "node0/2#1"],
}
WARM = {"event": "spare_warmed", "at": 1.0, "generation": 2, "seconds": 9.0, "why_not": None}


def test_the_last_recovery_is_shown_with_its_counts_reasons_and_times():
    spares = WARM | {"member": "node0/1#1"}, WARM | {"member": "node0/2#1", "why_not": "it hung"}
    rows, panel, metrics = shown([*journal_of(after_a_loss()), KEPT, READY, *spares])
    counts = "kept 4 of 6 ranks and 2 of 9 communicators, with 1 warm spare"
    assert rows["last recovery"].startswith(f"{counts} (stop 30") and counts in panel
    assert rows["why not all kept"] == "an abort did not return"
    assert rows["spare"].endswith("(1 warm)") and "cold spare, because it hung" in panel
    assert (metrics["everstep_recovered_ranks"], metrics["everstep_warm_spares"]) == (4, 1)


def test_the_dry_run_says_why_ranks_get_new_processes():
    assert "keep their processes" in how_ranks_recover(MegatronConfig())
    assert "because it has graphs" in how_ranks_recover(
        MegatronConfig(why_not={"in_place": "it has graphs"})
    )
