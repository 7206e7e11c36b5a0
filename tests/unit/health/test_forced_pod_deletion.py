"""Which pods may be deleted by force, and when."""

import msgspec
import pytest

from everstep.health.lost_pods import FENCE_SECONDS, LostPods, is_of_earlier_install
from everstep.health.pod_signals import PodMetadata, pod_trouble
from tests.support.kube_pods import GRACE_SECONDS, pod

DAY = 86400.0


def seconds_until_due(lost, found, installed_at=""):
    times = (0.0, FENCE_SECONDS, 60.0, FENCE_SECONDS + GRACE_SECONDS, DAY)
    return next((now for now in times if lost.due([found], now, installed_at)), None)


@pytest.mark.parametrize(
    ("states", "seconds"),
    [
        ("unreachable evicted", FENCE_SECONDS),
        ("unreachable deleted", FENCE_SECONDS),
        ("unreachable", None),
        ("ready", None),
        ("ready deleted", None),
        ("unready deleted", None),
        ("gated deleted", None),
        ("unready evicted", FENCE_SECONDS + GRACE_SECONDS),
    ],
)
def test_a_pod_is_due_only_if_no_kubelet_can_be_ending_it(states, seconds):
    assert seconds_until_due(LostPods(), pod("run1-agent-0", states)) == seconds


def test_a_grace_period_that_ended_before_the_install_is_not_awaited_again():
    evicted = pod("run1-agent-0", "unready evicted")
    assert seconds_until_due(LostPods(), evicted, "2030-01-03T00:00:00Z") == FENCE_SECONDS


def test_the_setting_replaces_a_pod_that_kubernetes_does_not_evict():
    assert seconds_until_due(LostPods(60.0), pod("run1-agent-0", "unreachable")) == 60.0
    assert seconds_until_due(LostPods(60.0), pod("run1-agent-0", "unready")) is None


def test_the_fence_begins_again_after_an_agent_has_registered():
    lost, evicted = LostPods(), pod("run1-agent-0", "unreachable evicted")
    assert not lost.due([evicted], 0.0)
    assert not lost.due([], 1.0)
    assert not lost.due([evicted], FENCE_SECONDS)
    assert lost.due([evicted], 2 * FENCE_SECONDS) == [evicted]


def test_only_the_pod_of_another_statefulset_of_that_name_is_of_an_earlier_install():
    member = pod("run1-etcd-0", "ready", install="first")
    orphan = msgspec.structs.replace(member, metadata=PodMetadata("run1-etcd-0"))
    second = PodMetadata("run1-etcd", uid="second")
    assert is_of_earlier_install(member, second)
    assert not is_of_earlier_install(member, PodMetadata("run1-etcd", uid="first"))
    assert not is_of_earlier_install(orphan, second)


def test_the_status_names_the_node_of_a_lost_pod():
    lost = pod("run1-agent-0", "unreachable", node="gpu-7")
    assert pod_trouble(lost) == "Unreachable: Kubernetes has lost contact with gpu-7"
