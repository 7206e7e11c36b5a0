"""The watch of a Kubernetes cluster's nodes, and requests about pods and Events.

A separate thread lists all nodes once, page by page, and then receives changes through one watch.
It never polls the API server. Only the relevant JSON fields are decoded, so ten thousand nodes take
little memory. A broken watch resumes from the last resource version. If the API server has
forgotten that version (410 Gone), the nodes are listed again. While the API server is unavailable,
the last known state of the nodes stays in effect.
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
from everstep.health.pod_signals import Owner, Pod, PodMetadata

Listed = TypeVar("Listed")
PAGE_OBJECTS = 500
EVENT_CHARACTERS = 1000
WATCH_SECONDS = 120
"""The time after which the API server ends a watch, and the next one starts. A connection that is
silent for ANSWER_SECONDS longer is dead, whether or not bookmarks arrive every minute."""
ANSWER_SECONDS = 30.0
"""The timeout for a response of the Kubernetes API server to start or to continue."""

# The range of the delay between two attempts to reach the API server.
FIRST_DELAY_SECONDS = 1.0
LONGEST_DELAY_SECONDS = 60.0


class _PageMetadata(msgspec.Struct, frozen=True, rename={"version": "resourceVersion"}):
    version: str = ""
    next_page: str = msgspec.field(name="continue", default="")


class _Page(msgspec.Struct, Generic[Listed], frozen=True):
    metadata: _PageMetadata
    items: list[Listed] = []


class _Object(msgspec.Struct, frozen=True):
    metadata: PodMetadata


class _Change(msgspec.Struct, frozen=True):
    type: str
    object: msgspec.Raw


class _Refused(msgspec.Struct, frozen=True):
    """The error with which the API server ends a watch or rejects a request."""

    code: int = 0
    message: str = ""


class _HistoryGone(Exception):
    """The API server has forgotten the watch's resource version."""


class KubeNodeWatch:
    """A thread that watches the state of all Kubernetes nodes.

    It calls `tell` with the state of each node that is unhealthy or in an NVLink domain, then with
    AllListed, and then whenever a state changes. It calls `complain` once for each problem that
    interrupts the watch.
    """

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
        """Start watching the nodes."""
        self._thread.start()

    def close(self) -> None:
        """Stop watching the nodes and reporting changes."""
        self._is_over.set()
        if self._response is not None:
            # The response may have ended already.
            with suppress(RuntimeError):
                self._response.shutdown()

    def _run(self) -> None:
        while not self._is_over.is_set():
            try:
                with _asking("list and watch nodes"):
                    self._follow(_connected())
            except _HistoryGone:
                self._position = None
            except Unreachable as error:
                if self._is_over.is_set():
                    return
                if error.problem != self._problem:
                    self._complain(
                        f"Cannot watch the Kubernetes nodes: {error}. Meanwhile the job continues "
                        "without their taints and conditions."
                    )
                self._problem = error.problem
                self._is_over.wait(self._rng.uniform(self._delay / 2, self._delay))
                self._delay = min(2 * self._delay, LONGEST_DELAY_SECONDS)

    def _follow(self, api: client.CoreV1Api) -> None:
        """List the nodes if necessary, and follow changes until the API server ends the watch."""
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
        self._problem = ""
        self._delay = FIRST_DELAY_SECONDS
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
        """Record the current state of all nodes, and return the list's resource version."""
        there = set()
        version = ""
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


def list_pods(namespace: str, selector: str) -> list[Pod]:
    """Return the selected pods. Raises Unreachable."""
    with _asking(f"list pods in {namespace}"):
        listed = partial(_connected().list_namespaced_pod, namespace, label_selector=selector)
        return [pod for page in _pages(listed, _Page[Pod]) for pod in page.items]


def create_pod(namespace: str, manifest: Any) -> None:
    """Create a pod. Raises Unreachable."""
    with _asking(f"create pods in {namespace}"):
        try:
            _connected().create_namespaced_pod(namespace, manifest, _request_timeout=ANSWER_SECONDS)
        except client.ApiException as error:
            # A quota or an admission policy answers 403 too, and only the message tells which.
            with suppress(msgspec.DecodeError):
                why = msgspec.json.decode(error.body or "", type=_Refused).message
                raise Unreachable("the API server rejected the pod", f"({why})") from None
            raise


def delete_pod(
    namespace: str, name: str, uid: str | None = None, *, by_force: bool = False
) -> bool:
    """Delete a pod, and return whether it still existed. Raises Unreachable.

    With `uid`, a new pod of the same name is left alone. `by_force` frees the name at once, without
    a grace period or the kubelet's confirmation.
    """
    options = client.V1DeleteOptions(
        preconditions=client.V1Preconditions(uid=uid), grace_period_seconds=0 if by_force else None
    )
    with _asking(f"delete pods in {namespace}"):
        try:
            _connected().delete_namespaced_pod(
                name, namespace, body=options, _request_timeout=ANSWER_SECONDS
            )
        except client.ApiException as error:
            if error.status not in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT):
                raise
            return False
    return True


def remove_finalizer(namespace: str, name: str, finalizer: str) -> None:
    """Remove a finalizer from a pod, if that still exists. Raises Unreachable."""
    patch: Any = {"metadata": {"$deleteFromPrimitiveList/finalizers": [finalizer]}}
    with _asking(f"patch pods in {namespace}"):
        try:
            _connected().patch_namespaced_pod(
                name, namespace, patch, _request_timeout=ANSWER_SECONDS
            )
        except client.ApiException as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise


def read_statefulset(namespace: str, name: str) -> PodMetadata | None:
    """Return the metadata of a StatefulSet, or None if there is none. Raises Unreachable."""
    with _asking(f"get statefulsets in {namespace}"):
        try:
            response: Any = client.AppsV1Api(_api_client()).read_namespaced_stateful_set(
                name, namespace, _preload_content=False, _request_timeout=ANSWER_SECONDS
            )
        except client.ApiException as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return None
        return msgspec.json.decode(response.data, type=_Object).metadata


def create_event(
    namespace: str, about: Owner, *, kind: str, reason: str, message: str, when: str, source: str
) -> None:
    """Create an Event. `when` is its time in the format of RFC 3339. Raises Unreachable."""
    if len(message) > EVENT_CHARACTERS:
        # A traceback has its error at the end.
        message = f"{message[: EVENT_CHARACTERS // 2]} ... {message[-EVENT_CHARACTERS // 2 :]}"
    event: Any = {
        # Stored timestamps have whole seconds, and `kubectl get events` sorts by name.
        "metadata": {"generateName": f"{about.name}.{''.join(filter(str.isdigit, when))}"},
        "involvedObject": {**msgspec.to_builtins(about), "namespace": namespace},
        "type": kind,
        "reason": reason,
        "message": message,
        "source": {"component": "everstep", "host": source},
        "firstTimestamp": when,
        "lastTimestamp": when,
        "count": 1,
    }
    with _asking(f"create events in {namespace}"):
        _connected().create_namespaced_event(namespace, event, _request_timeout=ANSWER_SECONDS)


def pod_images(namespace: str, selector: str) -> dict[str, str]:
    """Return the image of each selected pod that is not terminating. Raises Unreachable."""
    with _asking(f"list pods in {namespace}"):
        listed = partial(_connected().list_namespaced_pod, namespace, label_selector=selector)
        return {
            pod["metadata"]["name"]: _image_of(pod["spec"]["containers"])
            for page in _pages(listed, _Page[dict[str, Any]])
            for pod in page.items
            if "deletionTimestamp" not in pod["metadata"]
        }


def _image_of(containers: list[dict[str, Any]]) -> str:
    # Admission webhooks rewrite images, so the chart repeats the name in a variable.
    variables = {it["name"]: it.get("value") for each in containers for it in each.get("env", ())}
    return str(variables.get("EVERSTEP_IMAGE") or containers[0]["image"])


def replace_pods(namespace: str, selector: str) -> None:
    """Delete the selected pods gracefully, so that new ones are created. Raises Unreachable."""
    with _asking(f"deletecollection pods in {namespace}"):
        _connected().delete_collection_namespaced_pod(
            namespace,
            label_selector=selector,
            _preload_content=False,
            _request_timeout=WATCH_SECONDS,
        )


def _pages(ask: Callable[..., Any], kind: type[_Page[Listed]]) -> Iterator[_Page[Listed]]:
    """Yield all pages of the objects that `ask` lists."""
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
    return client.CoreV1Api(_api_client())


def _api_client() -> client.ApiClient:
    """Return a client for the cluster in which this process runs, or that KUBECONFIG names."""
    settings = client.Configuration()
    # It has read https_proxy, but a site's proxy leads to the internet, and not to its API server.
    settings.proxy = None
    if "KUBERNETES_SERVICE_HOST" in os.environ and "KUBECONFIG" not in os.environ:
        config.load_incluster_config(client_configuration=settings)
    else:
        config.load_config(client_configuration=settings)
    return client.ApiClient(settings)


@contextmanager
def _asking(rights: str) -> Iterator[None]:
    """Convert errors of the API server to Unreachable or _HistoryGone."""
    try:
        yield
    except client.ApiException as error:
        if error.status == HTTPStatus.GONE:
            raise _HistoryGone from None
        if error.status in {HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN}:
            details = f"({error.status} {error.reason}). Grant permission to {rights}"
            raise Unreachable("the API server denied access", details) from None
        details = f"({error.status} {error.reason})"
        raise Unreachable("the API server returned an error", details) from None
    except (config.ConfigException, HTTPError, OSError) as error:
        details = f"({type(error).__name__}: {error})"
        raise Unreachable("the API server is unreachable", details) from None


def _lines(response: Any) -> Iterator[bytes]:
    """Yield the lines of a response as they arrive."""
    unfinished = b""
    for chunk in response.stream(amt=None, decode_content=True):
        *lines, unfinished = (unfinished + chunk).split(b"\n")
        yield from filter(None, lines)
