"""Stands in for the kubelets of all nodes.

It registers the nodes and renews their leases. It starts the pods that are bound to them, restarts
them, probes their readiness and refreshes their ConfigMaps. A deleted pod gets SIGTERM after its
preStop sleep, and SIGKILL at the end of its grace period. An image with the tag `broken` cannot be
pulled.
"""

import contextlib
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime

from kubernetes import client

from tests.e2e.kubernetes.containers import Container, Runtime

POLL_SECONDS = 0.5
SYNC_SECONDS = 2.0
CAPACITY = {"cpu": "1000", "memory": "10Ti", "pods": "100", "ephemeral-storage": "10Ti"}


@dataclass
class _Pod:
    container: Container
    node: str
    restarts: int = 0
    reported: dict | None = None
    deleted_at: float | None = None
    got_sigterm: bool = False


class Kubelet:
    """The kubelets of `nodes`, which have `gpus` each. Logs and volumes are in `files`.

    Unless it `starts` processes, pods are only reported as running. `environment` returns the
    variables that a pod's image and node would add.
    """

    def __init__(
        self,
        cluster,
        nodes,
        files,
        *,
        starts=True,
        gpus=0,
        environment=lambda _pod: {},
    ):
        self.nodes, self.files = nodes, files
        self.killed = []
        """The pods that were still running at the end of their grace period."""
        self.restarted = []
        self._starts, self._gpus = starts, gpus
        self._runtime = Runtime(cluster, files, environment)
        self._core = self._runtime.core
        self._leases = client.CoordinationV1Api(self._core.api_client)
        self._pods, self._lost = {}, set()
        self._ignores_pods = False
        self._lock, self._is_over = threading.Lock(), threading.Event()

    @contextlib.contextmanager
    def serving(self):
        """Serve until the end of the block, and leave no process behind."""
        for node in self.nodes:
            self._register(node)
        with ThreadPoolExecutor(1, "kubelet") as thread:
            served = thread.submit(self._serve)
            try:
                yield self
            finally:
                self._is_over.set()
                served.result()
                for node in self.nodes:
                    self._core.delete_node(node)
                    self._leases.delete_namespaced_lease(node, "kube-node-lease")

    def containers(self, prefix):
        """The containers of the pods whose names begin with `prefix`."""
        pods = [*self._pods.values()]
        return [pod.container for pod in pods if pod.container.name.startswith(prefix)]

    def logs(self, prefix):
        """The output of all pods whose names begin with `prefix`, including deleted ones."""
        return "".join(path.read_text() for path in sorted(self.files.glob(f"{prefix}*.log")))

    def set_gpus(self, node, healthy):
        """Change a node's allocatable GPUs, as the device plugin does when one fails."""
        status = {"allocatable": {"nvidia.com/gpu": str(healthy)}}
        self._core.patch_node_status(node, {"status": status})

    def lose(self, node):
        """Cut a node off and kill its pods, as when its power fails."""
        with self._lock:
            self._lost.add(node)
            for pod in self._pods.values():
                if pod.node == node:
                    pod.container.kill()

    def ignore_pods(self):
        """Neither start nor end any pod from now on, but keep the nodes ready."""
        with self._lock:
            self._ignores_pods = True

    def restore(self, node):
        """Boot a lost node, which Kubernetes may have marked as unreachable with its pods."""
        with self._lock:
            self._lost.remove(node)
            self._core.patch_node_status(node, {"status": {"conditions": [_ready()]}})

    def kill(self, container):
        """Kill all processes of a container, as when it runs out of memory."""
        with self._lock:
            container.kill()

    def _register(self, name):
        labels = {"kubernetes.io/hostname": name}
        capacity = {**CAPACITY, "nvidia.com/gpu": str(self._gpus)}
        status = {"capacity": capacity, "allocatable": capacity, "conditions": [_ready()]}
        self._core.create_node({"metadata": {"name": name, "labels": labels}, "status": status})
        lease = {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": _now()}
        self._leases.create_namespaced_lease(
            "kube-node-lease", {"metadata": {"name": name}, "spec": lease}
        )

    def _serve(self):
        sync_at = 0.0
        try:
            while not self._is_over.wait(POLL_SECONDS):
                if syncs := time.monotonic() >= sync_at:
                    sync_at = time.monotonic() + SYNC_SECONDS
                with self._lock, contextlib.suppress(client.ApiException):
                    self._poll(syncs)
        finally:
            for pod in self._pods.values():
                pod.container.kill()

    def _poll(self, syncs):
        nodes = set(self.nodes) - self._lost
        for node in nodes if syncs else ():
            renewed = {"spec": {"renewTime": _now()}}
            self._leases.patch_namespaced_lease(node, "kube-node-lease", renewed)
        if self._ignores_pods:
            return
        # The client's own classes would take most of a core.
        answer = self._core.list_pod_for_all_namespaces(_preload_content=False)
        listed = {pod["metadata"]["uid"]: pod for pod in json.loads(answer.data)["items"]}
        for uid in self._pods.keys() - listed.keys():
            self._pods.pop(uid).container.kill()
        for uid, pod in listed.items():
            if (node := pod["spec"].get("nodeName")) not in nodes:
                continue
            known = self._pods.setdefault(uid, _Pod(Container(self._runtime, pod), node))
            # The pod, or something that it mounts, may have been deleted meanwhile.
            with contextlib.suppress(client.ApiException):
                if "deletionTimestamp" in pod["metadata"]:
                    self._terminate(pod, known)
                elif syncs or not known.reported:
                    self._sync(pod, known)

    def _sync(self, pod, known):
        container, policy = known.container, pod["spec"]["restartPolicy"]
        if container.spec["image"].endswith(":broken"):
            self._report(pod, known, "Pending", {"waiting": {"reason": "ImagePullBackOff"}})
            return
        code = container.exit_code if self._starts or policy == "Always" else 0
        if code is not None and (policy == "Never" or (policy, code) == ("OnFailure", 0)):
            self._report_exit(pod, known, code)
            return
        if code is not None:
            known.restarts += 1
            self.restarted.append(container.name)
            container.kill()
        if self._starts and (code is not None or container.process is None):
            container.start()
        self._report(pod, known, "Running", {"running": {}}, ready=container.is_ready())
        container.refresh_config_maps()

    def _terminate(self, pod, known):
        container, metadata = known.container, pod["metadata"]
        if container.process is None or container.exit_code is not None:
            self._report_exit(pod, known, container.exit_code or 0)
            now = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
            self._core.delete_namespaced_pod(metadata["name"], metadata["namespace"], body=now)
            return
        known.deleted_at = known.deleted_at or time.monotonic()
        waited = time.monotonic() - known.deleted_at
        sleep = container.spec.get("lifecycle", {}).get("preStop", {}).get("sleep", {})
        if waited >= metadata["deletionGracePeriodSeconds"]:
            self.killed.append(container.name)
            container.kill()
        elif waited >= sleep.get("seconds", 0) and not known.got_sigterm:
            known.got_sigterm = True
            container.process.terminate()

    def _report_exit(self, pod, known, code):
        phase = "Failed" if code else "Succeeded"
        self._report(pod, known, phase, {"terminated": {"exitCode": code}})

    def _report(self, pod, known, phase, state, *, ready=False):
        container = known.container
        names = {"name": container.spec["name"], "image": container.spec["image"], "imageID": ""}
        status = {
            "phase": phase,
            "podIP": container.address,
            "podIPs": [{"ip": container.address}],
            "conditions": [
                {"type": kind, "status": str(ready)} for kind in ("ContainersReady", "Ready")
            ],
            "containerStatuses": [
                {**names, "state": state, "ready": ready, "restartCount": known.restarts}
            ],
        }
        if status != known.reported:
            namespace = pod["metadata"]["namespace"]
            self._core.patch_namespaced_pod_status(container.name, namespace, {"status": status})
            known.reported = status


def _ready():
    return {"type": "Ready", "status": "True", "lastHeartbeatTime": _now()}


def _now():
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")  # noqa: TID251
