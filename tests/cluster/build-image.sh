#!/bin/bash
# Builds the image of deploy/Dockerfile.cuda without a registry, and writes it to FOLDER/image.tar.
#
#   tests/cluster/build-image.sh ENVIRONMENT FOLDER
#
# The base stands for the image that a team already trains with. It is Debian 12 with the CPU build
# of torch and the Megatron that ENVIRONMENT has, and it is kept for later builds. Run this in the
# checkout, as root, with debootstrap and buildah. ENVIRONMENT must have Debian's Python 3.11.
set -euo pipefail
environment=$(realpath "$1")
folder=$(realpath -m "$2")
given=$folder/given
mkdir -p "$given"

buildah() { command buildah --storage-driver overlay --root "$folder/storage" --runroot "$folder/run" "$@"; }
pip() { "$environment/bin/python" -m pip --quiet "$@" --constraint constraints.txt --find-links "$given"; }

base=localhost/base:$(cat "$0" constraints.txt versions.mk | cksum | cut -d ' ' -f 1)
if ! buildah inspect --type image "$base" > /dev/null 2>&1; then
    echo "Building the base image in $folder."
    buildah rm --all > /dev/null
    buildah rmi --all > /dev/null
    container=$(buildah from scratch)
    root=$(buildah mount "$container")
    debootstrap --variant=minbase --include=openssl,python3-venv bookworm "$root" > "$folder/debootstrap.log"
    rm -rf "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/*
    chroot "$root" python3 -m venv /opt/venv
    packages=$root/opt/venv/lib/python3.11/site-packages
    cpu_index=$(sed -n 's/^CPU_INDEX := //p' Makefile)
    pip download --dest "$given" --no-deps --index-url "$cpu_index" --retries 2 --timeout 15 torch
    rm -r "$packages"/setuptools*
    pip install --upgrade --no-warn-conflicts --target "$packages" --compile torch numpy requests tensorboard
    cp -a "$environment"/packages/megatron/{megatron,triton}* "$packages"
    chroot "$root" /opt/venv/bin/python -m compileall -qq "${packages#"$root"}"/{megatron,triton} || true
    buildah config --env PATH=/opt/venv/bin:/usr/sbin:/usr/bin "$container"
    buildah commit --quiet --rm "$container" "$base" > /dev/null
fi

# The build installs from these wheels, since it does not have this machine's settings for pip.
mapfile -t requirements < <(
    "$environment/bin/python" -c 'from deploy.add_packages import *; print(*requirements(), sep="\n")'
    grep -o 'cyclonedx-bom==[0-9.]*' deploy/add-to-image.sh
)
pip download --dest "$given" "${requirements[@]}" pybind11 setuptools
printf '[global]\nno-index = true\nfind-links = /given\n' > "$given/pip.conf"

image=registry.example.com/megatron:1
echo "Building $image."
buildah bud --isolation chroot --pull-never --file deploy/Dockerfile.cuda --tag "$image" \
    --build-arg BASE="$base" --build-context given="$given" . > "$folder/build.log" 2>&1 ||
    { tail -n 30 "$folder/build.log" >&2; exit 1; }
rm -f "$folder/image.tar"
buildah push --quiet "$image" "docker-archive:$folder/image.tar:$image"
buildah rmi "$image" > /dev/null
