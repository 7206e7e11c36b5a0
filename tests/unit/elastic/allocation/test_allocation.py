"""Fitting a job into an allocation, and the rendezvous of the allocation's nodes."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from builders import DEMO
from hypothesis import given, settings
from hypothesis import strategies as st

from everstep.elastic.allocation import node_rendezvous
from everstep.elastic.allocation.allocation import Allocation
from everstep.elastic.allocation.node_membership import (
    End,
    NodeInfo,
    NodeMembership,
    halt_if_unconnected,
    lacks_only_nodes,
    reachable,
    verdict,
    without_unfit,
)
from everstep.elastic.allocation.rounds import Round, Seat, next_round
from everstep.elastic.allocation.torchrun import of_torchrun, of_variables
from everstep.elastic.config.cluster import ClusterConfig, ParallelConfig
from everstep.elastic.launch import protocol_version
from everstep.elastic.launch.stored_job import OtherJob
from everstep.elastic.linux.addresses import interface_of, own_address
from everstep.elastic.protocol.keys import protocol_key
from everstep.elastic.protocol.messages import PROTOCOL
from everstep.elastic.store.memory import MemoryStore
from everstep.health.node_signals import NodeState
from everstep.trainer.launch.allocation.batch_script import planned

GIVEN = Allocation("job 7", 34, 0, "gpu-0123", 8, "127.0.0.1", is_slurm=True)


def fit(cluster, parallel, **allocation):
    sections = ClusterConfig(**cluster), ParallelConfig(tensor=8, **parallel)
    found = replace(GIVEN, **allocation).fit(*sections)
    return (*found["cluster"].values(), found["parallel"]["replicas"])


def test_what_a_job_does_not_need_is_spare_and_what_it_leaves_out_is_filled():
    assert fit({"nodes": 32}, {}) == fit({}, {"replicas": 32}) == (34, 8, 16, 32)
    assert fit({"nodes": 32}, {"replicas": 32}, devices=None) == (34, 8, 16, 32)
    assert fit({"spare_devices": 8}, {"pipeline": 2}) == (34, 8, 16, 16)
    assert fit({}, {}) == (34, 8, 0, 34)


def test_a_job_keeps_its_size_on_too_few_nodes_or_is_refused():
    with pytest.raises(
        ValueError, match=r"needs 40 nodes with 8 GPUs each, but job 7 has 34.*start_t"
    ):
        fit({"nodes": 40}, {})
    assert fit({"nodes": 40, "start_timeout_seconds": 9}, {}) == (40, 8, 0, 40)
    assert fit({"nodes": 40}, {}, may_resume=True) == (40, 8, 0, 40)
    with pytest.raises(ValueError, match=r"Request more nodes\.$"):
        fit({"start_timeout_seconds": 9}, {"pipeline": 35})
    with pytest.raises(ValueError, match="Pass --gpus-per-node 4"):
        fit({"devices_per_node": 4}, {})


def test_options_of_torchrun_and_variables_of_pods():
    numbers = {"GROUP_WORLD_SIZE": "3", "LOCAL_WORLD_SIZE": "1", "GROUP_RANK": "2"}
    environment = numbers | {"TORCHELASTIC_RUN_ID": "a", "MASTER_ADDR": "h"}
    plain = of_torchrun(environment, {"module": "True"})
    assert (plain.node, plain.devices, plain.problem) == (2, None, "")
    given = {"nproc_per_node": "1", "virtual_local_rank": "True"}
    other = of_torchrun(environment | {"PET_NNODES": "2:3"}, given)
    assert other.devices == 1 and "--virtual-local" in other.problem
    with pytest.raises(ValueError, match="set PET_MASTER_ADDR"):
        of_variables({}, 8)


def node_infos(**last):
    usual = {"version": "1", "host": "10.0.0.1"}
    return [NodeInfo(n, f"n{n}", **usual | (last if n == 2 else {})) for n in range(3)]


@pytest.mark.parametrize(
    ("last", "words"),
    [
        ({"version": "2"}, "1 on n0, n1; 2 on n2"),
        ({"ahead": -60.0}, "The clock of n0 is 60 s ahead of the clock of n2"),
        ({"problem": "port 9400 is taken"}, "On n2: port 9400 is taken"),
        ({"settings": "other"}, "differ between n0, n1 and n2"),
        ({"host": "127.0.1.1"}, "loopback address was found on n2"),
        ({"host": "fd00::2"}, "IPv4 or IPv6: n1 has 10.0.0.1 and n2 has fd00::2"),
    ],
)
def test_a_node_that_differs_is_named(last, words):
    end = verdict(node_infos(**last), [], 3, "")
    assert (end.exit_code, end.again) == (2, False) and words in end.says


def test_nodes_that_do_not_come():
    silent, lost = NodeState("n3"), NodeState("n3", is_unreachable=True)
    assert verdict(node_infos(), [lost], 3, "") is verdict(node_infos(), [silent], None, "") is None
    assert verdict(node_infos(), [lost], 4, "").again
    assert verdict(node_infos(), [silent], 3, "").exit_code == 2
    assert verdict(node_infos(), [silent] * 3, None, "").exit_code == 2, (
        "the others might begin too"
    )


def test_a_job_that_has_run_goes_on_without_a_bad_spare():
    bad = NodeInfo(3, "n3", "1", problem="no GPU")
    assert bad in without_unfit([*node_infos(), bad], 4, 3)
    assert bad in without_unfit([*node_infos(saved=7), bad], 4, 4)
    fit = without_unfit([*node_infos(saved=7), bad], 4, 3)
    assert verdict(fit, [NodeState("n3")], 3, "") is None


def test_only_a_job_that_has_run_blames_its_absent_or_unfit_nodes():
    bad, saved = NodeInfo(3, "n3", "1", problem="no GPU"), node_infos(saved=7)
    assert lacks_only_nodes([*saved, bad], 0) and lacks_only_nodes(saved, 1)
    assert not lacks_only_nodes([*node_infos(), bad], 0)
    assert not lacks_only_nodes([bad], 3)
    assert not lacks_only_nodes([*saved, NodeInfo(3, "n3", "another version")], 1)


def test_a_batch_script_is_held_against_its_options():
    job, large = DEMO, ["parallel.replicas=8", "parallel.tensor=2", "script.world_size=16"]
    assert planned(job, large, ["-N", "4-5", "--gres=gpu:h100:4"]).cluster.spare_devices == 4
    with pytest.raises(ValueError, match="needs 4 nodes with 4 GPUs"):
        planned(job, large, ["-N3", "--gpus-per-node", "4"])


@pytest.mark.parametrize(
    ("host", "own", "expected"),
    [
        ("127.0.0.1", ("192.168.0.3/24", "10.0.7.3/16"), "10.0.7.3"),
        ("fd00::2", ("fd00::2/64", "10.0.7.3/16"), "10.0.7.3"),
        ("fd00::2", ("fd00::2/128", "10.9.0.3/32"), "10.9.0.3"),
        ("127.0.0.1", ("192.168.0.3/24", "10.9.0.3/32"), "127.0.0.1"),
        ("127.0.0.1", (), "127.0.0.1"),
    ],
)
def test_a_node_on_loopback_or_in_another_family_gets_an_address_like_the_others(
    host, own, expected
):
    everywhere = "127.0.0.1/8", "172.17.0.1/16"
    first = NodeInfo(0, "n0", "1", host, (*everywhere, *own))
    second = NodeInfo(1, "n1", "1", "10.0.0.1", (*everywhere, "10.0.0.1/16"))
    assert [info.host for info in reachable([first, second])] == [expected, "10.0.0.1"]


def test_only_a_new_run_whose_nodes_are_all_alive_halts_if_they_cannot_connect():
    end = End(5, "failed: n1 cannot connect.", meets_again=True, is_unconnected=True)
    halt = halt_if_unconnected(end, {0, 1, 2}, node_infos())
    assert halt == End(3, "halted: n1 cannot connect.", is_final=True)
    assert not halt_if_unconnected(end, {0, 1, 2}, node_infos(saved=7))
    assert not halt_if_unconnected(end, {0, 1, 2, 3}, node_infos())
    assert not halt_if_unconnected(End(5, "failed: etcd is lost."), {0, 1, 2}, node_infos())


def test_own_address_is_found_by_interface_subnet_or_route():
    assert {own_address(each, "127.0.0.1") for each in ("lo", "127.0.0.0/8", None)} == {"127.0.0.1"}
    assert interface_of("127.0.0.1") == "lo"
    with pytest.raises(ValueError, match=r"no address in ib9\. Choose one of .*lo \(127"):
        own_address("ib9", "")


def test_all_nodes_get_one_roll_and_a_dead_start_is_not_joined(tmp_path, monkeypatch):
    monkeypatch.setattr(node_rendezvous, "LOOK_SECONDS", 0.02)
    folder = node_rendezvous.current_start(tmp_path, GIVEN)

    def attend(node):
        node_info = NodeInfo(node, "n", "1")
        return folder.attend(
            GIVEN, node_info, 100.0, lambda node_infos: NodeMembership("a", node, tuple(node_infos))
        )

    with ThreadPoolExecutor(34) as threads:
        (membership,) = set(threads.map(attend, range(34)))
        assert [node_info.node for node_info in membership.node_infos] == list(range(34))
        late = threads.submit(node_rendezvous.current_start, tmp_path, GIVEN)
        while not late.done():
            folder.show_life()
    assert late.result() == folder
    os.utime(folder.path / "roll.json", (0, 0))
    assert node_rendezvous.current_start(tmp_path, GIVEN).path.name == "2"
    assert [folder.decide(End(code, "")) for code in (18, 5)] == [True, False]
    assert folder.read(End).exit_code == 18


@settings(deadline=None)
@given(st.lists(st.sets(st.sampled_from("abcdefg"), min_size=2), max_size=6))
def test_a_rank_stays_with_its_node_if_the_round_has_it(comings):
    last = Round()
    for number, names in enumerate(comings):
        seats = dict.fromkeys(names, Seat(str(number), "", 0))
        found = next_round(last, seats, 2, 5)
        ranked = list(found.seats)
        assert len(ranked) == min(5, len(names)) and names & {*last.seats} <= {*ranked}
        assert all(a == b or a not in names for a, b in zip(last.seats, ranked, strict=False))
        assert next_round(found, seats, 2, 5) is None
        last = found


@pytest.mark.parametrize("theirs", [PROTOCOL - 1, PROTOCOL + 1])
def test_a_process_joins_only_a_job_of_its_own_protocol(theirs):
    async def main():
        store = MemoryStore()
        for _ in range(2):
            await protocol_version.join_protocol(store, "a")
        assert await store.get(protocol_key("a")) == b"%d" % PROTOCOL
        await store.put(protocol_key("a"), b"%d" % theirs)
        with pytest.raises(OtherJob, match=f"runs with protocol {theirs}.*everstep stop --save"):
            await protocol_version.join_protocol(store, "a")

    asyncio.run(main())
