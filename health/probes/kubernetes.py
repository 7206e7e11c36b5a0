"""Follows the nodes of a Kubernetes cluster, in a thread of its own; and looks after pods.

All nodes are listed once, page by page, and then one watch brings what changes; the API server is
never polled. Answers are read as JSON with only the fields that matter, so ten thousand nodes take
little memory. Where the watch breaks, it is resumed from the last position; if the API server has
forgotten that (410 Gone), the nodes are listed again. An API server that is away changes nothing:
what was known of the nodes holds until it is back.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http import HTTPStatus
from random import Random
from typing import Any, Generic, TypeVar

import msgspec
from kubernetes import client, config
from urllib3.exceptions import HTTPError

from everstep.health.node_signals import (
    AllListed,
    KubeNode,
    Metadata,
    NodeSettings,
    NodeState,
    Unreachable,
    node_state,
)
from everstep.health.pod_signals import Pod, node_of_pod, pod_trouble

Listed = TypeVar("Listed")
PAGE_OBJECTS = 500
WATCH_SECONDS = 120
"""The API server ends a watch after so long, and the next one begins. So a connection that is
silent for ANSWER_SECONDS more is dead, whether or not bookmarks come each minute."""
ANSWER_SECONDS = 30.0
"""For an answer to begin, or to go on."""
FIRST_DELAY_SECONDS, LONGEST_DELAY_SECONDS = 1.0, 60.0
"""Between two attempts to reach the API server."""


class _PageMetadata(msgspec.Struct, frozen=True, rename={"version": "resourceVersion"}):
    version: str = ""
    next_page: str = msgspec.field(name="continue", default="")


class _Page(msgspec.Struct, Generic[Listed], frozen=True):
    metadata: _PageMetadata
    items: list[Listed] = []


class _Change(msgspec.Struct, frozen=True):
    type: str
    object: msgspec.Raw


class _Refused(msgspec.Struct, frozen=True):
    """What a watch ends with instead of a change."""

    code: int = 0
    message: str = ""


class _HistoryGone(Exception):
    """The API server has forgotten the position of the watch."""


class KubeNodeWatch:
    """Calls `tell` with the state of each node that is not as others are, with AllListed behind the
    first of them, and whenever a state changes; and `complain` with what keeps it from that, once
    until it is over."""

    def __init__(
        self,
        settings: NodeSettings,
        tell: Callable[[NodeState | AllListed], None],
        complain: Callable[[str], None],
        rng: Random,
    ) -> None:
        self._settings = settings
        self._tell = tell
        self._complain = complain
        self._rng = rng
        self._known: dict[str, NodeState] = {}
        self._position: str | None = None
        self._problem = ""
        self._delay = FIRST_DELAY_SECONDS
        self._is_over = threading.Event()
        self._response: Any = None
        self._thread = threading.Thread(target=self._run, name="kubernetes nodes", daemon=True)

    def start(self) -> None:
        """Begin to follow them."""
        self._thread.start()

    def close(self) -> None:
        """Tell nothing more."""
        self._is_over.set()
        if self._response is not None:
            # The answer may have ended by itself.
            with suppress(RuntimeError):
                self._response.shutdown()

    def _run(self) -> None:
        while not self._is_over.is_set():
            try:
                with _asking("list and watch of nodes"):
                    self._follow(_connected())
            except _HistoryGone:
                self._position = None
            except Unreachable as error:
                if self._is_over.is_set():
                    return
                # Numbers of ports and attempts may differ.
                problem = str(error).partition("(")[0]
                if problem != self._problem:
                    self._complain(f"{error}; the job goes on without the nodes' signs")
                self._problem = problem
                self._is_over.wait(self._rng.uniform(self._delay / 2, self._delay))
                self._delay = min(2 * self._delay, LONGEST_DELAY_SECONDS)

    def _follow(self, api: client.CoreV1Api) -> None:
        """Learn how the nodes are, and of each change, until the API server ends the watch."""
        if self._position is None:
            self._position = self._list(api)
            self._tell(AllListed())
        self._response = api.list_node(
            watch=True,
            resource_version=self._position,
            allow_watch_bookmarks=True,
            timeout_seconds=WATCH_SECONDS,
            _preload_content=False,
            _request_timeout=(ANSWER_SECONDS, WATCH_SECONDS + ANSWER_SECONDS),
        )
        self._problem, self._delay = "", FIRST_DELAY_SECONDS
        for line in _lines(self._response):
            change = msgspec.json.decode(line, type=_Change)
            if change.type == "ERROR":
                refused = msgspec.json.decode(change.object, type=_Refused)
                raise client.ApiException(refused.code, refused.message)
            node = msgspec.json.decode(change.object, type=KubeNode)
            self._position = node.metadata.resource_version
            if change.type == "DELETED":
                node = KubeNode(Metadata(node.metadata.name))
            if change.type != "BOOKMARK":
                self._learn(node_state(node, self._settings))

    def _list(self, api: client.CoreV1Api) -> str:
        """All nodes as they are; returns the position of that."""
        there, version = set(), ""
        for page in _pages(api.list_node, _Page[KubeNode]):
            version = page.metadata.version
            for node in page.items:
                there.add(node.metadata.name)
                self._learn(node_state(node, self._settings))
        for name in self._known.keys() - there:
            self._learn(NodeState(name))
        return version

    def _learn(self, state: NodeState) -> None:
        usual = NodeState(state.name)
        if self._known.get(state.name, usual) == state or self._is_over.is_set():
            return
        self._known[state.name] = state
        if state == usual:
            del self._known[state.name]
        self._tell(state)


def pod_troubles(namespace: str, selector: str | None) -> dict[int, str]:
    """Why pods do not work, by the node of the job that they belong to. Raises Unreachable."""
    found: dict[int, str] = {}
    with _asking(f"list of pods in {namespace}"):
        listed = partial(_connected().list_namespaced_pod, namespace, label_selector=selector)
        for page in _pages(listed, _Page[Pod]):
            for pod in page.items:
                node, trouble = node_of_pod(pod), pod_trouble(pod)
                if node is not None and trouble:
                    found[node] = trouble
    return found


def delete_pods(namespace: str, selector: str | None, kube_node: str) -> Iterator[str]:
    """Delete the selected pods on an unreachable node, which nobody there can confirm; yields the
    name of each. Raises Unreachable."""
    with _asking(f"list and delete of pods in {namespace}"):
        pods = _connected()
        found: Any = pods.list_namespaced_pod(
            namespace,
            label_selector=selector,
            field_selector=f"spec.nodeName={kube_node}",
            _request_timeout=ANSWER_SECONDS,
        )
        for pod in found.items:
            name = pod.metadata.name
            try:
                pods.delete_namespaced_pod(
                    name, namespace, grace_period_seconds=0, _request_timeout=ANSWER_SECONDS
                )
            except client.ApiException as error:
                if error.status != HTTPStatus.NOT_FOUND:
                    raise
            else:
                yield name


def _pages(ask: Callable[..., Any], kind: type[_Page[Listed]]) -> Iterator[_Page[Listed]]:
    """All objects that `ask` lists, in parts."""
    following = ""
    while True:
        response = ask(
            limit=PAGE_OBJECTS,
            _continue=following or None,
            _preload_content=False,
            _request_timeout=ANSWER_SECONDS,
        )
        page = msgspec.json.decode(response.data, type=kind)
        yield page
        following = page.metadata.next_page
        if not following:
            return


def _connected() -> client.CoreV1Api:
    """The API of the cluster in which this process runs, or of the one that KUBECONFIG names."""
    if "KUBERNETES_SERVICE_HOST" in os.environ and "KUBECONFIG" not in os.environ:
        config.load_incluster_config()
    else:
        config.load_config()
    return client.CoreV1Api()


@contextmanager
def _asking(rights: str) -> Iterator[None]:
    """Raise what goes wrong with the API server as Unreachable, or as _HistoryGone."""
    try:
        yield
    except client.ApiException as error:
        if error.status == HTTPStatus.GONE:
            raise _HistoryGone from None
        if error.status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
            remedy = f"the API server refuses ({error.status} {error.reason}); grant {rights}"
            raise Unreachable(remedy) from None
        raise Unreachable(f"the API server fails ({error.status} {error.reason})") from None
    except (config.ConfigException, HTTPError, OSError) as error:
        problem = f"the API server is out of reach ({type(error).__name__}: {error})"
        raise Unreachable(problem) from None


def _lines(response: Any) -> Iterator[bytes]:
    """The lines of an answer, as they arrive."""
    begun = b""
    for chunk in response.stream(amt=None, decode_content=True):
        *lines, begun = (begun + chunk).split(b"\n")
        yield from filter(None, lines)
