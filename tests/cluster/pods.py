"""Follows the pods through one watch, since polling with kubectl would take most of a core."""

import contextlib
import re
from dataclasses import dataclass

from everstep.elastic.run_files.tail import Tail

WATCH = "/api/v1/namespaces/default/pods?watch=true&resourceVersion=0&timeoutSeconds=86400"
LOG_PREFIX = re.compile(r"^\S+ std(?:out|err) [FP] ", re.MULTILINE)


@dataclass
class Pod:
    """A pod with one container. It stays up to date while `Pods` is asked, also once it is gone."""

    name: str
    uid: str
    manifest: dict

    @property
    def node(self):
        return self.manifest["spec"].get("nodeName")

    @property
    def container(self):
        """The container's status, which is empty until a kubelet reports one."""
        return next(iter(self.manifest["status"].get("containerStatuses", ())), {})

    @property
    def is_deleted(self):
        return "deletionTimestamp" in self.manifest["metadata"]

    @property
    def is_running(self):
        return "running" in self.container.get("state", {}) and not self.is_deleted

    @property
    def is_ready(self):
        conditions = self.manifest["status"].get("conditions", ())
        is_ready = any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)
        return is_ready and not self.is_deleted

    @property
    def exit_code(self):
        return self.container.get("state", {}).get("terminated", {}).get("exitCode")


class Pods:
    """The pods of the cluster in `folder`. It is also what `Release` needs of a kubelet."""

    def __init__(self, folder):
        self.files = folder
        self._events = Tail(folder / "pods.jsonl")
        self._pods = {}
        self._crashes = {}
        (folder / "logs").mkdir()

    def named(self, prefix):
        """The pods whose names begin with `prefix`, including those that are being deleted."""
        self._refresh()
        found = [pod for pod in self._pods.values() if pod.name.startswith(prefix)]
        return sorted(found, key=lambda pod: pod.name)

    def ready(self, prefix):
        return [pod for pod in self.named(prefix) if pod.is_ready]

    def are_gone(self, pods):
        """Whether these pods no longer exist, although others may have their names by now."""
        self._refresh()
        return not any(pod.uid in self._pods for pod in pods)

    @property
    def restarted(self):
        """The name of a pod for each exit of everstep that its kubelet has restarted."""
        self._refresh()
        return [*self._crashes.values()]

    def logs(self, prefix):
        """The output of all pods whose names begin with `prefix`, including deleted ones."""
        self._keep_logs()
        paths = sorted((self.files / "logs").glob(f"{prefix}*"), key=lambda it: it.stat().st_mtime)
        return LOG_PREFIX.sub("", "".join(path.read_text(errors="replace") for path in paths))

    def _refresh(self):
        events = self._events.read()
        for event in events:
            assert event["type"] != "ERROR", event
            manifest = event["object"]
            uid = manifest["metadata"]["uid"]
            pod = self._pods.setdefault(uid, Pod(manifest["metadata"]["name"], uid, manifest))
            pod.manifest = manifest
            self._note_crash(pod)
            if event["type"] == "DELETED":
                del self._pods[uid]
        if events:
            self._keep_logs()

    def _note_crash(self, pod):
        # etcd 3.5.1 exits while DNS has cached that its name is unknown, as after an install.
        if "-etcd-" in pod.name:
            return
        # A container that has ended with its node has another reason.
        ending = pod.container.get("lastState", {}).get("terminated", {})
        if ending.get("reason") in ("Completed", "Error", "OOMKilled", "StartError"):
            self._crashes[ending["containerID"]] = pod.name

    def _keep_logs(self):
        """A kubelet deletes the logs of a pod that is gone."""
        for log in self.files.glob("n*/log/pods/*/*/*.log"):
            _namespace, pod, uid = log.parts[-3].split("_")
            with contextlib.suppress(FileExistsError, FileNotFoundError):
                (self.files / "logs" / f"{pod}.{uid[:8]}.{log.name}").hardlink_to(log)
