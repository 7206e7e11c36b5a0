"""A real Kubernetes control plane on loopback. It has no nodes until a `Kubelet` adds some."""

import asyncio
import contextlib
import json
import secrets
import signal
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path

from kubernetes import client
from kubernetes.config import new_client_from_config

from everstep.elastic.store.private_etcd import PrivateEtcd
from tests.e2e.kubernetes.programs import CommandFailed, program, run
from tests.e2e.monitoring.servers import free_ports

START_SECONDS = 300


class Clients:
    """kubectl and Helm, for a cluster whose files are in `folder`."""

    folder: Path
    enter = ()
    """The command through which a client reaches the cluster's network."""

    @property
    def kubeconfig(self):
        """The file for clients with all rights."""
        return self.folder / "admin.yaml"

    @property
    def kubectl_options(self):
        return f"--kubeconfig={self.kubeconfig}", f"--cache-dir={self.folder / 'cache'}"

    def kubectl(self, *args, **kwargs):
        """Run kubectl and return its output."""
        return run("kubectl", *self.kubectl_options, *args, enter=self.enter, **kwargs)

    def helm(self, *args, values=None, **kwargs):
        """Run Helm and return its output."""
        if values is not None:
            args, kwargs["input"] = (*args, "--values=-"), json.dumps(values)
        try:
            return run("helm", f"--kubeconfig={self.kubeconfig}", *args, enter=self.enter, **kwargs)
        except CommandFailed as error:
            if "--wait" in args:
                # Helm does not say why a pod is not ready.
                error.add_note(self.kubectl("get", "pods,pvc", "-A"))
                error.add_note(self.kubectl("events", "-A", "--types=Warning"))
            raise

    def make_claim(self, name: str) -> None:
        """Create the ReadWriteMany claim that a team would already have."""
        claim = {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": name},
            "spec": {
                "accessModes": ["ReadWriteMany"],
                "resources": {"requests": {"storage": "1Ti"}},
            },
        }
        self.kubectl("create", "-f", "-", input=json.dumps(claim))


@dataclass
class Cluster(Clients):
    """A control plane whose logs are in `folder`."""

    folder: Path
    port: int
    _processes: dict = field(default_factory=dict)

    def connect(self):
        return new_client_from_config(str(self.kubeconfig))

    def make_volumes(self, number):
        """Create volumes for that many claims, since there is no provisioner."""
        core = client.CoreV1Api(self.connect())
        spec = {
            "capacity": {"storage": "10Ti"},
            "accessModes": ["ReadWriteMany", "ReadWriteOnce"],
            "hostPath": {"path": "/nowhere"},
        }
        for _ in range(number):
            core.create_persistent_volume({"metadata": {"generateName": "volume-"}, "spec": spec})

    def write_kubeconfig(self, path, token):
        server = {
            "server": f"https://127.0.0.1:{self.port}",
            "certificate-authority": str(self.folder / "apiserver.crt"),
        }
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        path.touch(0o600)
        path.write_text(json.dumps(config))

    @contextlib.contextmanager
    def api_server_stopped(self):
        """Freeze the API server until the end of the block."""
        self._processes["kube-apiserver"].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._processes["kube-apiserver"].send_signal(signal.SIGCONT)

    def start(self, etcd):
        token = secrets.token_hex()
        self.write_kubeconfig(self.kubeconfig, token)
        (self.folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
        key = self.folder / "accounts.key"
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
        self._spawn(
            "kube-apiserver",
            f"--etcd-servers=http://{etcd}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={self.port}",
            "--endpoint-reconciler-type=none",
            "--cert-dir=.",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.255.0.0/24",
            "--disable-admission-plugins=ServiceAccount",
            "--allow-privileged",
        )
        self._wait_for_api_server()
        common = f"--kubeconfig={self.kubeconfig}", "--secure-port=0", "--leader-elect=false"
        self._spawn("kube-controller-manager", *common, "--flex-volume-plugin-dir=plugins")
        # By default, a pod whose claim was bound unnoticed waits longer than any test does.
        self._spawn("kube-scheduler", *common, "--pod-max-in-unschedulable-pods-duration=10s")

    def stop(self):
        for process in self._processes.values():
            process.kill()
            process.wait()

    def _spawn(self, name, *arguments):
        with (self.folder / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                [program(name), *arguments], cwd=self.folder, stdout=log, stderr=log
            )

    def _wait_for_api_server(self):
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._processes["kube-apiserver"].wait(1)
                break
            with contextlib.suppress(CommandFailed):
                self.kubectl("get", "--raw=/readyz")
                return
        raise AssertionError((self.folder / "kube-apiserver.log").read_text()[-3000:])


@contextlib.contextmanager
def running_cluster(folder):
    """Run a control plane until the end of the block."""
    etcd = PrivateEtcd(folder / "etcd.log")
    asyncio.run(etcd.start())
    cluster = Cluster(folder, *free_ports(1))
    try:
        cluster.start(etcd.endpoint)
        yield cluster
    finally:
        cluster.stop()
        asyncio.run(etcd.stop())
