"""The cluster's storage: a default StorageClass for etcd, and the team's ReadWriteMany claim."""

import json
import os

from tests.e2e.kubernetes.release import FIRST_VALUES

CLAIM = FIRST_VALUES["volume"]["claim"]
USER = 10001
DISKS = 60
"""There is no provisioner, and each of an install's three claims uses up a volume."""
STORAGE_CLASS = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {
        "name": "disk",
        "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
    },
    "provisioner": "kubernetes.io/no-provisioner",
}


def make_volumes(cluster):
    disks = [cluster.folder / f"disks/disk{number}" for number in range(DISKS)]
    for folder in cluster.data, *disks:
        folder.mkdir(parents=True, exist_ok=True)
    give_to_user(cluster.data)
    items = [
        STORAGE_CLASS,
        _volume(cluster.data, "ReadWriteMany"),
        *(_volume(folder, "ReadWriteOnce") for folder in disks),
    ]
    listed = {"apiVersion": "v1", "kind": "List", "items": items}
    cluster.kubectl("create", "--validate=false", "-f-", input=json.dumps(listed))
    cluster.make_claim(CLAIM)


def give_to_user(folder):
    """Make the pods' user the owner of what a test has written there."""
    for path in folder, *folder.rglob("*"):
        os.lchown(path, USER, USER)


def _volume(folder, access_mode):
    """A local volume that fits every node. Unlike a hostPath, it obeys the fsGroup of etcd."""
    any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": folder.name},
        "spec": {
            "capacity": {"storage": "10Ti"},
            "accessModes": [access_mode],
            "storageClassName": "disk",
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
        },
    }
