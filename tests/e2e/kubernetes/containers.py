"""Runs the first container of a pod as a plain process, in place of a container runtime.

Each pod has its own loopback address and each volume is a directory, so mount paths and DNS names
are replaced in commands, variables and ConfigMaps. A pod has the rights of its service account.
"""

import base64
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import psutil
from kubernetes import client

from everstep.elastic.store.etcd_members import reserved_port

# These stay the machine's own, since the checkout or the test's files may be in them.
NOT_MOUNTED = ("/tmp", "/dev/shm")


class Runtime:
    """What all pods share. Their logs and volumes are in `files`."""

    def __init__(self, cluster, files, environment):
        self.cluster, self.files, self.environment = cluster, files, environment
        self.core = client.CoreV1Api(cluster.connect())
        self._hosts, self._claims, self._peer_ports = {}, {}, {}

    def address(self, host):
        """A loopback address. It depends on this process, since all tests use the same ports."""
        number = self._hosts.setdefault(host, len(self._hosts) + 1)
        return f"127.{1 + os.getpid() // 256 % 254}.{os.getpid() % 256}.{number}"

    def resolve(self, text):
        """Replace the DNS names of the bundled etcd's members, and of their Services."""

        def peer(found):
            # Of all addresses, the certificate has only this one.
            if found[1] not in self._peer_ports:
                self._peer_ports[found[1]] = reserved_port("127.0.0.1")
            return f"127.0.0.1:{self._peer_ports[found[1]]}"

        text = re.sub(r"([\w-]+-etcd-\d)\.[\w.-]+\.svc:2380", peer, text)
        return re.sub(r"([\w-]+-etcd-\d)\.[\w.-]+\.svc", lambda it: self.address(it[1]), text)

    def claim(self, name, namespace):
        """A claim's directory, which is emptied if the claim was deleted and created again."""
        uid = self.core.read_namespaced_persistent_volume_claim(name, namespace).metadata.uid
        if self._claims.get(name, uid) != uid:
            shutil.rmtree(self.files / name)
        self._claims[name] = uid
        return self.files / name


class Container:
    """The first container of `pod`, which is the API server's JSON."""

    def __init__(self, runtime, pod):
        self._runtime, self._pod = runtime, pod
        self.name, self._namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
        self.spec = pod["spec"]["containers"][0]
        is_etcd = self.spec["name"] == "etcd"
        self.address = runtime.address(self.name if is_etcd else pod["metadata"]["uid"])
        self.process = None
        self._folders, self._config_maps, self._environment = {}, {}, {}

    @property
    def exit_code(self):
        """None unless the process has ended."""
        code = self.process and self.process.poll()
        return 128 - code if code and code < 0 else code

    def start(self):
        self._mount()
        self.refresh_config_maps()
        self._environment = self._variables()
        command = self._command([*self.spec["command"], *self.spec.get("args", ())])
        if self.spec["name"] in ("agent", "controller"):
            command += ["--set", f"metrics.address={self.address}"]
        with (self._runtime.files / f"{self.name}.log").open("ab") as log:
            self.process = subprocess.Popen(
                command,
                env=self._environment,
                cwd=self._runtime.files,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def exec(self, *command, exit_codes=(0,)):
        """Run another command in the container, and return its output."""
        done = subprocess.run(
            self._command(command), env=self._environment, capture_output=True, text=True
        )
        assert done.returncode in exit_codes, done.stdout + done.stderr
        return done.stdout

    def kill(self):
        if self.process is None:
            return
        children = []
        if self.exit_code is None:
            children = psutil.Process(self.process.pid).children(recursive=True)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        for child in children:
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()
        self.process.wait()

    def is_ready(self):
        probe = self.spec.get("readinessProbe", {}).get("httpGet")
        if self.process is None or probe is None:
            return True
        ports = {port["name"]: port["containerPort"] for port in self.spec["ports"]}
        try:
            with urlopen(f"http://{self.address}:{ports[probe['port']]}{probe['path']}", timeout=1):
                return True
        except OSError:
            return False

    def refresh_config_maps(self):
        for folder, name in self._config_maps.items():
            found = self._runtime.core.read_namespaced_config_map(name, self._namespace)
            for key, text in found.data.items():
                path, wanted = folder / key, self._translate(text)
                if not path.exists() or path.read_text() != wanted:
                    (folder / "..new").write_text(wanted)
                    (folder / "..new").replace(path)

    def _mount(self):
        volumes = {each["name"]: each for each in self._pod["spec"].get("volumes", ())}
        for mount in self.spec.get("volumeMounts", ()):
            if mount["mountPath"] in NOT_MOUNTED:
                continue
            volume = volumes[mount["name"]]
            folder = self._runtime.files / f"{self.name}-{mount['name']}"
            if claim := volume.get("persistentVolumeClaim"):
                folder = self._runtime.claim(claim["claimName"], self._namespace)
            elif "configMap" in volume:
                self._config_maps[folder] = volume["configMap"]["name"]
            folder.mkdir(exist_ok=True)
            if secret := volume.get("secret"):
                for key, content in self._secret(secret["secretName"]).items():
                    (folder / key).write_bytes(content)
            self._folders[mount["mountPath"]] = folder

    def _secret(self, name):
        secret = self._runtime.core.read_namespaced_secret(name, self._namespace)
        return {key: base64.b64decode(content) for key, content in secret.data.items()}

    def _variables(self):
        found = {**os.environ, **self._runtime.environment(self._pod)}
        found["PATH"] = f"{Path(sys.executable).parent}:{found['PATH']}"
        found["KUBECONFIG"] = str(self._kubeconfig())
        # Inside a real cluster, the pod must not find that one.
        found.pop("KUBERNETES_SERVICE_HOST", None)
        for source in self.spec.get("envFrom", ()):
            secret = self._secret(source["secretRef"]["name"])
            found |= {name: value.decode() for name, value in secret.items()}
        return found | {each["name"]: self._value(each) for each in self.spec.get("env", ())}

    def _kubeconfig(self):
        path, spec = self._runtime.files / f"{self.name}.kubeconfig", self._pod["spec"]
        token = "none"
        if spec.get("automountServiceAccountToken", True):
            account = spec.get("serviceAccountName", "default")
            token = self._runtime.core.create_namespaced_service_account_token(
                account, self._namespace, {"spec": {"audiences": []}}
            ).status.token
        self._runtime.cluster.write_kubeconfig(path, token)
        return path

    def _value(self, variable):
        match variable.get("valueFrom"):
            case {"secretKeyRef": {"name": name, "key": key}}:
                return self._secret(name)[key].decode()
            case {"configMapKeyRef": {"name": name, "key": key}}:
                core = self._runtime.core
                return core.read_namespaced_config_map(name, self._namespace).data[key]
            case {"resourceFieldRef": {"resource": "limits.memory"}}:
                return str(psutil.virtual_memory().total)
            case {"fieldRef": {"fieldPath": "status.podIP"}}:
                return self.address
            case {"fieldRef": {"fieldPath": path}}:
                section, name, key = re.fullmatch(r"(\w+)\.(\w+)(?:\['(.*)'])?", path).groups()
                value = self._pod[section].get(name, {})
                return value.get(key, "") if key else value
        return self._translate(variable.get("value", ""))

    def _command(self, words):
        def expand(word):
            return re.sub(r"\$\((\w+)\)", lambda it: self._environment.get(it[1], it[0]), word)

        return [self._translate(expand(word)) for word in words]

    def _translate(self, text):
        for path, folder in self._folders.items():
            text = re.sub(rf"(?<![\w/.-]){re.escape(path)}(?![\w.-])", str(folder), text)
        text = text.replace("//0.0.0.0:2380", f"//{self.name}.{self._namespace}.svc:2380")
        return self._runtime.resolve(text).replace("//0.0.0.0:", f"//{self.address}:")
