"""Neither a job's output nor its etcd waits for shared storage."""

import shutil

import pytest

from everstep.elastic.store.private_etcd import find_etcd
from tests.mounts.jobs import MountedJob
from tests.mounts.record import describe
from tests.mounts.storage import SharedStorage, next_line

ETCD = """
import asyncio, os, pathlib
from everstep.elastic.store import etcd, etcd_members, private_etcd

here = pathlib.Path.cwd()
os.environ["TMPDIR"] = str(here)
private_etcd.find_etcd = lambda: here / "etcd"
ports = [etcd_members.reserved_port("127.0.0.1") for _ in range(2)]
members = etcd_members.EtcdMembers({0: ("127.0.0.1", *ports)}, here / "etcd.pem")
members.make_certificate()
member = private_etcd.PrivateEtcd(here / "etcd.log", among=(members, 0))

async def main():
    await member.start()
    async with etcd.open_etcd(members.access(), here) as (store, _, _):
        lease = await store.lease(3)
        input("ready\\n")
        member.kill()
        await asyncio.gather(store.put("/a", b"x", lease), member.start())
        print(await store.get("/a"))
    await member.stop()

asyncio.run(main())
"""
UNTIL_TOLD = "until [ -e end ]; do echo $$ 0 $RANK >> ticks$NODE; sleep 0.5; done; echo Goodbye"
PRINTING = """
for step in $(seq 9999); do
    echo "rank $RANK at $step."; echo $$ $step $RANK >> ticks$NODE; sleep 0.5
done
"""


def test_etcd_restarts_and_serves_while_the_storage_of_all_its_files_hangs(tmp_path):
    with SharedStorage(tmp_path / "shared", tmp_path / "mounts", 1) as storage:
        shutil.copy(find_etcd(), storage.shared)
        node = storage.python(0, ETCD)
        assert next_line(node) == "ready\n"
        storage.set("stall")
        print(file=node.stdin, flush=True)
        assert next_line(node) == "b'x'\n"
        storage.heal()
        assert node.wait(60) == 0
        vital = [it for it in storage.waits() if it.process == "etcd" or it.thread == "main"]
        assert not vital, describe(vital)
        assert (storage.shared / "etcd.log").read_text()


@pytest.mark.chaos
def test_ranks_print_through_a_stall_and_every_line_arrives(tmp_path):
    with MountedJob(tmp_path, 2) as job:
        job.command = ["--no-python", "bash", "-c", PRINTING]
        job.output_folder = job.storage.shared
        job.start()
        job.trains()
        job.storage.set("stall")
        job.hiccup()
        job.trains(ticks=40)
        job.storage.heal()
        for node in job.running:
            lines = {f"rank {it.rank} at {it.step}." for it in job.ticks(node)}
            for log in job.files.run_dir / f"logs/node{node}-0.1.log", job.output_file(node):
                job.wait_for(lambda log=log, lines=lines: lines <= {*log.read_text().splitlines()})
        assert len(job.files.entries("plan")) == 1


@pytest.mark.chaos
@pytest.mark.parametrize("count", [1, 2])
def test_job_that_ends_in_a_stall_completes_and_loses_no_line(tmp_path, count):
    with MountedJob(tmp_path, count) as job:
        job.command = ["--no-python", "bash", "-c", UNTIL_TOLD]
        job.start()
        job.trains()
        job.storage.set("stall")
        (tmp_path / "end").touch()
        job.wait_for(lambda: "The job is over, and waits" in job.output_file(0).read_text())
        job.storage.heal()
        for node, started in job.running.items():
            assert started.process.wait(120) == 0, job.logs()
            assert "Goodbye" in (job.files.run_dir / f"logs/node{node}-0.1.log").read_text()
            assert "Goodbye" in job.output_file(node).read_text()
        assert [it["outcome"] for it in job.files.entries("finish")] == ["completed"]
        assert len(job.files.entries("plan")) == 1
