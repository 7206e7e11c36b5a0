"""Operates the release run1 with the commands of the manual, and follows its job."""

import json
import re
import shlex
import time

import yaml

from everstep.elastic.run_files.job_stats import Condition, JobStats
from everstep.elastic.run_files.lines import read_lines
from everstep.elastic.run_files.run_reader import RunReader
from everstep.elastic.run_files.status import job_status
from tests.integration.helm.charts import CHART

MANUAL = (CHART.parents[1] / "docs/kubernetes.md").read_text()
FIRST_VALUES = yaml.safe_load(re.search(r"```yaml\n(.*?)```", MANUAL, re.DOTALL)[1])
WAIT_SECONDS = 600
POLL_SECONDS = 0.3


class Release:
    def __init__(self, cluster, kubelet, values):
        self.cluster, self.kubelet, self.values = cluster, kubelet, values
        self.run_dir = kubelet.files / values["volume"]["claim"] / "everstep/run1"
        self._reader, self._stats = RunReader(self.run_dir), JobStats()
        (kubelet.files / "helm").symlink_to(CHART.parent)

    def run(self, command, *more, **options):
        """Run a command that the manual has word for word, and return its output."""
        assert command in MANUAL
        folder = self.kubelet.files
        (folder / "job-values.yaml").write_text(yaml.safe_dump(self.values))
        match [*shlex.split(command), *more]:
            case ["kubectl", "exec", "deploy/run1-controller", "--", *words]:
                return self.exec(*words, **options)
            case [program, *words]:
                return getattr(self.cluster, program)(*words, cwd=folder)

    def exec(self, *command, **options):
        """Stand in for `kubectl exec`, which needs a real kubelet."""
        return self.kubelet.containers("run1-controller")[0].exec(*command, **options)

    def printed_status(self):
        command = "kubectl exec deploy/run1-controller -- everstep status /data/everstep/run1"
        return json.loads(self.run(command, "--json", exit_codes=(0, 1, 3)))

    def status(self):
        """The same status without the cost of a process."""
        for entry in self._reader.read():
            self._stats.add(entry)
        return job_status(self._stats, self._stats.last_at)

    def steps(self):
        return [line for _, line in read_lines(self.run_dir / "steps.jsonl", dict)]

    def entries(self, event):
        lines = read_lines(self.run_dir / "journal.jsonl", dict)
        return [entry for _, entry in lines if entry["event"] == event]

    def node_of(self, pod):
        return self.cluster.kubectl("get", "pod", pod, "-o", "jsonpath={.spec.nodeName}")

    def wait_until(self, happened):
        deadline = time.monotonic() + WAIT_SECONDS
        while not happened():
            for pod in self.kubelet.restarted:
                raise AssertionError(f"{pod} crashed: {self.kubelet.logs(pod)[-3000:]}")
            status = self.status()
            assert status.condition != "failed" and time.monotonic() < deadline, status
            time.sleep(POLL_SECONDS)

    def wait_for_steps(self, *degrees):
        """Wait until the job commits new steps with replicas of these TP degrees, largest first."""

        def trains():
            now = self.status()
            found = sorted((stages[0] for stages in now.degrees), reverse=True)
            return found == [*degrees] and now.condition in (Condition.STEPPING, Condition.DEGRADED)

        self.wait_until(trains)
        first = self.status().step
        self.wait_until(lambda: trains() and self.status().step >= first + 2)
