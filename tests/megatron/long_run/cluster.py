"""Three nodes with one GPU each, and a scheduler that starts their job again whenever it ends."""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress

import psutil

from everstep.elastic.run_files.tail import Tail
from everstep.trainer.operations.running_job import RunningJob
from tests.e2e.torchrun.jobs import Job
from tests.support.launcher import launch

NODES = range(3)
PATIENCE_SECONDS = 900
"""For anything to happen; spent only by a test that fails."""
SETTINGS = (
    "cluster.spare_devices=1",
    "parallel.min_replicas=2",
    # By default, each hang would take two minutes.
    "health.progress_floor_seconds=30",
)


class Cluster(ExitStack):
    """Runs `command` in `folder`. Every wait checks that no plan goes back behind `committed`."""

    def __init__(self, folder, command):
        super().__init__()
        self.job, self.cues, self._command = Job(folder), folder / "cues", command
        self.hosts, self.journal, self.committed = {}, [], -1
        self._journal = Tail(self.job.run_dir / "journal.jsonl")
        self._steps = Tail(self.job.run_dir / "steps.jsonl")
        self._began, self._mark = time.monotonic(), 0
        self.cues.mkdir()

    @property
    def seconds(self):
        return time.monotonic() - self._began

    def say(self, text):
        print(f"[{self.seconds:4.0f} s, step {self.committed:3}] {text}", flush=True)

    # Acting.

    def start(self, nodes=NODES):
        for node in nodes:
            line = (
                f"megatron --nnodes 3 --nproc-per-node 1 --node-rank {node} "
                f"--master-addr 127.0.0.1 --run-dir {self.job.run_dir}"
            )
            words = [*line.split(), *(f"--set={each}" for each in SETTINGS), *self._command]
            shell = "sh", "-c", 'exec "$@" >>"$0" 2>&1', str(self.job.folder / f"node{node}.out")
            program = *shell, sys.executable, "-m", "everstep"
            self.hosts[node] = self.enter_context(launch(words, program))

    def processes(self, nodes=NODES, word=None):
        """The processes of these nodes, or only those with `word` in their command line."""
        pids, found = set(), []
        for host in map(self.hosts.get, nodes):
            pids.update(host.descendants())
            if host.process.poll() is None:
                # A rank's title may have overwritten the variable that `descendants` looks for.
                agent = psutil.Process(host.process.pid)
                pids.update(each.pid for each in (agent, *agent.children(recursive=True)))
        for pid in sorted(pids):
            with suppress(psutil.NoSuchProcess):
                if word is None or word in map(os.path.basename, psutil.Process(pid).cmdline()):
                    found.append(pid)
        return found

    def send(self, number, pids):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def kill(self, nodes=NODES):
        self.send(signal.SIGKILL, self.processes(nodes))
        for node in nodes:
            self.hosts[node].process.wait()

    def stop(self):
        config = self.job.run_dir / "config.yaml"
        subprocess.run([sys.executable, "-m", "everstep", "stop", config, "--save"], check=True)
        self.ends()

    def inject(self, kind, target, **kwargs):
        entry = {"kind": kind, "target": target, **kwargs}
        when = {} if "at_step" in kwargs else {"at_seconds": 0}
        return RunningJob(self.job.run_dir).inject(entry | when)

    def cue(self, name, value=1):
        """Tell `troubled_layers` what to do."""
        (self.cues / "partial").write_text(str(value))
        (self.cues / "partial").rename(self.cues / name)

    # Watching.

    def mark(self):
        """Make `news` start here."""
        self._read()
        self._mark = len(self.journal)

    def news(self, event=None, **fields):
        wanted = fields | ({"event": event} if event else {})
        return [each for each in self.journal[self._mark :] if wanted.items() <= each.items()]

    @property
    def codes(self):
        return [host.process.poll() for host in self.hosts.values()]

    @property
    def training_nodes(self):
        plans = (each for each in self.journal if each["event"] == "plan")
        slots = {place: who for plan in plans for place, who in plan["slots"].items()}
        return sorted(int(who[4]) for who in slots.values() if who)

    def wait(self, happened, seconds):
        """What `happened` returns, once that is something or the time is up."""
        deadline = time.monotonic() + seconds
        while not (found := happened()) and time.monotonic() < deadline:
            time.sleep(0.5)
            self._read()
        self._read()
        return found

    def until(self, what, happened):
        self.wait(lambda: happened() or None not in self.codes, PATIENCE_SECONDS)
        found = happened()
        assert found, f"No {what}. Exit codes: {self.codes}\n{self.job.logs()}"
        return found

    def entry(self, event, **fields):
        return self.until(f"{event} {fields}", lambda: self.news(event, **fields))[0]

    def ends(self):
        self.until("end of the job", lambda: None not in self.codes)
        return self.codes

    def trains(self, steps=4):
        """Wait for new steps. The default is enough for hang detection to have measured them."""
        goal = self.committed + steps
        self.until(f"step {goal}", lambda: self.committed >= goal)

    def recovers(self):
        """Wait until the job trains with a spare, and start it again if it has ended."""
        if None not in self.codes:
            self.say(f"  The nodes exited with {self.codes}, and start again.")
            self.kill()
            self.start()
        self.trains()
        stats = (job := RunningJob(self.job.run_dir)).stats

        def has_spare():
            return sum(map(len, stats.ready.values())) == len(NODES)

        self.until("spare", lambda: job.wait(has_spare, 0))

    def _read(self):
        # The steps count only after the journal is read, as they may follow one of its plans.
        steps = self._steps.read()
        for entry in self._journal.read():
            self.journal.append(entry)
            if entry["event"] == "plan" and entry["degrees"]:
                assert entry["resume_step"] > self.committed and not entry["lost_steps"], entry
            assert entry["event"] != "checkpoint_refused", entry
            assert entry["event"] != "taken_back" or not entry["steps"], entry
        self.committed = max([self.committed, *(line["step"] for line in steps)])
