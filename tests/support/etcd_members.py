"""Disturbs the etcd of a job that a test has started, also on its hosts or in its pods.

etcd revokes 16 leases at a time, and some of its faults show only beyond that. So these tests add
the leases of `OTHER_NODES` nodes.
"""

import ctypes
import json
import re
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from urllib.parse import urlsplit

import psutil

OTHER_NODES = 64
LEASE_SECONDS = 15
ANSWER_SECONDS = 30


class Member:
    """One process of etcd, which is asked at the address and with the files of its command line."""

    def __init__(self, process):
        self.process = process
        options = dict(word.partition("=")[::2] for word in process.cmdline())
        self._url = urlsplit(options["--listen-client-urls"].replace("0.0.0.0", "127.0.0.1"))
        self._tls = None
        if self._url.scheme == "https":
            trusted, *own = (
                self._path(options[f"--{it}-file"]) for it in ("trusted-ca", "cert", "key")
            )
            self._tls = ssl.create_default_context(cafile=trusted)
            self._tls.check_hostname = False
            self._tls.load_cert_chain(*own)

    def _path(self, path):
        folder = f"/proc/{self.process.pid}"
        is_descriptor = path.startswith("/proc/self/")
        return path.replace("/proc/self", folder) if is_descriptor else f"{folder}/root{path}"

    def metric(self, name):
        return float(re.search(rf"^{name} (\S+)$", self._ask("GET", "/metrics"), re.M)[1])

    def call(self, path, **fields):
        return json.loads(self._ask("POST", f"/v3/{path}", json.dumps(fields)))

    def grant_leases(self, seconds):
        return [self.call("lease/grant", TTL=seconds)["ID"] for _ in range(OTHER_NODES)]

    def revoke_all_leases(self):
        """Do at once what a stalled leader does when it runs on."""
        for lease in self.call("lease/leases")["leases"]:
            self.call("lease/revoke", **lease)

    def _ask(self, *request):
        # The thread stays in the member's network namespace, so it is used only once.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(self._ask_in_network, *request).result()

    def _ask_in_network(self, *request):
        network = Path(f"/proc/{self.process.pid}/ns/net")
        if not network.samefile("/proc/self/ns/net"):
            with network.open() as file:
                assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0
        place = self._url.hostname, self._url.port
        if self._tls:
            connection = HTTPSConnection(*place, timeout=ANSWER_SECONDS, context=self._tls)
        else:
            connection = HTTPConnection(*place, timeout=ANSWER_SECONDS)
        try:
            connection.request(*request)
            return connection.getresponse().read().decode()
        finally:
            connection.close()


def members_among(processes, is_ours=lambda _: True):
    members = []
    for process in processes:
        with suppress(psutil.Error):
            if process.name() == "etcd" and is_ours(process):
                members.append(Member(process))
    return members


def stall_leader(members, wait):
    """Hold up etcd's leader while `wait` runs, as on a host that thrashes, and return it."""
    (leader,) = (each for each in members if each.metric("etcd_server_is_leader"))
    # It gets to revoke all but the 16 leases that it thinks have ended first, which are of these.
    leader.grant_leases(5)
    leader.process.suspend()
    try:
        wait()
    finally:
        leader.process.resume()
    return leader


@contextmanager
def other_nodes(find_member):
    """Keep the other nodes' leases during the block. `find_member` follows etcd's restarts."""
    leases = find_member().grant_leases(LEASE_SECONDS)
    is_over = threading.Event()

    def renew():
        while not is_over.wait(LEASE_SECONDS / 3):
            with suppress(OSError, HTTPException, psutil.Error, KeyError):
                member = find_member()
                for lease in leases:
                    member.call("lease/keepalive", ID=lease)

    thread = threading.Thread(target=renew)
    thread.start()
    try:
        yield set(leases)
    finally:
        is_over.set()
        thread.join()
