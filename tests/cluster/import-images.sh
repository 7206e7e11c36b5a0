#!/bin/bash
# Unpacks images/*.tar into `containerd`, of which every node gets a copy, and writes spec.json, from
# which all containers start. It needs a mount namespace of its own.
. "$(dirname "$0")/common.sh"

mount -t tmpfs tmpfs /run
cat > import.toml <<TOML
version = 2
root = "$PWD/containerd"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt",
    "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.zfs"]
TOML
containerd --config import.toml > import.log 2>&1 &
until_true 300 ctr version

for image in images/*.tar; do
    ctr --namespace k8s.io images import "$image"
done
# Unlike the specification that Kubernetes' containers usually get, ctr's would limit them to 1,024
# open files, and hide /run.
ctr oci spec | jq --slurpfile added mounts.json \
    'del(.process.rlimits) | .mounts |= map(select(.destination != "/run")) + [$added[0][] | .type = "bind"]' > spec.json

kill $!
wait $!
