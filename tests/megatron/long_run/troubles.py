"""The faults of the long run. Each begins in a job that trains, and checks the job's reaction."""

import signal
from datetime import timedelta

import psutil
from torch.distributed import TCPStore

from everstep.trainer.launch.exit_codes import ExitCode

CHECKPOINTS, JOURNAL = {"component": "checkpoints"}, {"component": "journal"}
PHASES = "forward", "backward", "grad_sync", "optimizer", "vote"
NOTICE_SECONDS = 30


def kill(cluster, rng):
    _fail_rank(cluster, "sigkill", rng.randrange(2), phase=rng.choice(PHASES))
    cluster.entry("resumed")


def hang(cluster, rng):
    _fail_rank(cluster, "stuck", rng.randrange(2), phase=rng.choice(PHASES[:2]))
    cluster.entry("resumed")


def hang_with_slow_journal(cluster, rng):
    """Both ranks hang, so the leader has no culprit, and must ask the agents."""
    step = cluster.committed + 6
    for replica in range(2):
        _fail_rank(cluster, "stuck", replica, phase="backward", at_step=step)
    cluster.inject("disk_slow", JOURNAL, at_step=step, args={"seconds": rng.randint(50, 70)})
    cluster.entry("resumed")
    assert not [each for each in cluster.news("failure") if "did not answer" in str(each)]


def paused_controllers(cluster, rng):
    """A rank hangs while the leader is paused beyond its lease, and nobody can take over."""
    fault = _fail_rank(cluster, "stuck", rng.randrange(2), phase="forward")
    cluster.entry("fault_injected", fault=fault)
    controllers = cluster.processes(word="controller")
    cluster.send(signal.SIGSTOP, controllers)
    cluster.wait(lambda: False, rng.randint(35, 45))
    cluster.send(signal.SIGCONT, controllers)
    cluster.entry("took_over")
    cluster.entry("resumed")


def paused_agent(cluster, rng):
    _lose_leases(cluster, [rng.choice(cluster.training_nodes)])


def paused_agents(cluster, _rng):
    """The job drops both nodes that train, which may hold all copies of the snapshot."""
    _lose_leases(cluster, cluster.training_nodes)


def full_journal(cluster, rng):
    cluster.inject("disk_full", JOURNAL, args={"seconds": rng.randint(5, 15)})
    cluster.entry("files_written_late")
    _check_undisturbed(cluster)


def full_disk(cluster, rng):
    # A fault with a duration could be over before a slow save opens its first file.
    args = {"count": rng.randint(1, 3), "pattern": rng.choice(["*", "*.distcp"])}
    cluster.inject("disk_full", CHECKPOINTS, phase="checkpoint", args=args)
    cluster.entry("checkpoint_given_up")
    saved = len(cluster.news("checkpoint"))
    cluster.until("later checkpoint", lambda: cluster.news("checkpoint")[saved:])
    assert not cluster.news("failure")


def stalled_save(cluster, rng):
    """The stall is longer than the timeout for hangs."""
    args = {"seconds": rng.randint(35, 45)}
    fault = cluster.inject("disk_slow", CHECKPOINTS, phase="checkpoint", args=args)
    cluster.entry("checkpoint", step=cluster.entry("fault_injected", fault=fault)["step"])
    _check_undisturbed(cluster)


def read_errors_at_resume(cluster, rng):
    """The job is stopped with a checkpoint, which its next start cannot read at first."""
    args = {"count": (count := rng.randint(1, 2)), "pattern": "*.distcp"}
    fault = cluster.inject("disk_unreadable", CHECKPOINTS, args=args)
    cluster.entry("fault_injected", fault=fault)
    cluster.stop()
    cluster.recovers()
    assert (cluster.job.run_dir / f"injected/storage/{fault}.hit{count}").exists()


def terminated(cluster, _rng):
    """All nodes get a spot notice."""
    for host in cluster.hosts.values():
        host.process.terminate()
    cluster.wait(lambda: None not in cluster.codes, NOTICE_SECONDS)
    cluster.kill()


def terminated_without_etcd(cluster, rng):
    """The agents save on their own, although the first write finds the disk full."""
    fault = cluster.inject("disk_full", CHECKPOINTS, args={"count": 1, "pattern": "*.share*"})
    cluster.entry("fault_injected", fault=fault)
    # Processes that were killed would be restarted.
    for word in "controller", "etcd":
        processes = cluster.processes(word=word)
        assert processes, word
        cluster.send(signal.SIGSTOP, processes)
    terminated(cluster, rng)
    assert (cluster.job.run_dir / f"injected/storage/{fault}.hit1").exists()


def first_node_returns(cluster, rng):
    cluster.kill([0])
    cluster.wait(lambda: False, rng.randint(2, 20))
    cluster.start([0])
    cluster.entry("failure")


def repeated_oom(cluster, _rng):
    cluster.cue("oom", cluster.committed + 3)
    assert set(cluster.ends()) == {ExitCode.HALTED}
    assert "out of memory" in cluster.entry("finish")["reason"]
    assert not cluster.news("quarantined")
    (cluster.cues / "oom").unlink()


def logger_raises(cluster, _rng):
    cluster.cue("logger")
    cluster.until("exception of the logger", lambda: not (cluster.cues / "logger").exists())
    _check_undisturbed(cluster)


def vote_without_token(cluster, _rng):
    """A plain client of rank 0's TCPStore votes to exit in the coming steps."""
    cluster.cue("tell_port")
    cluster.until("port of the TCPStore", (file := cluster.cues / "port").exists)
    port = int(file.read_text())
    file.unlink()
    listeners = {each.pid for each in psutil.net_connections("tcp") if each.laddr.port == port}
    assert listeners & {*cluster.processes()}, "The port is not the job's."
    store = TCPStore("127.0.0.1", port, timeout=timedelta(seconds=60))
    for vote in range(cluster.committed + 8):
        store.add(f"everstep/vote {vote}/exit", 1)
    _check_undisturbed(cluster, steps=8)


def _fail_rank(cluster, kind, replica, **kwargs):
    return cluster.inject(kind, {"replica": replica, "slot": 0}, heal_at_step=0, **kwargs)


def _lose_leases(cluster, nodes):
    agents = [cluster.hosts[node].process.pid for node in nodes]
    cluster.send(signal.SIGSTOP, agents)
    for node in nodes:
        cluster.entry("failure", device=f"node{node}/0")
    cluster.send(signal.SIGCONT, agents)
    cluster.entry("resumed")


def _check_undisturbed(cluster, steps=3):
    cluster.trains(steps)
    assert not cluster.news("failure") + cluster.news("plan")


ONCE = (
    hang,
    hang_with_slow_journal,
    paused_controllers,
    paused_agent,
    paused_agents,
    read_errors_at_resume,
    terminated,
    terminated_without_etcd,
    first_node_returns,
    repeated_oom,
)
TWICE = kill, full_journal, stalled_save, logger_raises, vote_without_token
"""These take little CPU time."""
ALL = (*ONCE, *TWICE, *TWICE, *[full_disk] * 3)
