#!/usr/bin/env bash
# Builds the image of deploy/Dockerfile without a registry or a daemon, and prints the sizes of its
# parts.
#
#   deploy/build-image.sh DIRECTORY
#
# Run it as root, with debootstrap, buildah and Python 3.11 with pip. debootstrap builds the base
# image from Debian's packages, and pip downloads the wheels with this host's settings.
# DIRECTORY receives buildah's storage, and `root`, a link to the image's files.
set -euo pipefail
work=$(realpath -m "${1:?Pass a directory for the image storage.}")
cd "$(dirname "${BASH_SOURCE[0]}")/.."

version=$(sed -n 's/^__version__ = "\(.*\)"/\1/p' src/everstep/__init__.py)
image=localhost/everstep:$version
build=(buildah --storage-driver vfs --root "$work/storage" --runroot "$work/run")
python=${PYTHON:-python3.11}
cpu_index=${TORCH_INDEX:-https://download.pytorch.org/whl/cpu}

say() {
  printf '%4d s  %s\n' "$SECONDS" "$*"
}

if ! "${build[@]}" inspect --type image localhost/everstep-base >/dev/null 2>&1; then
  say "building Debian's base system"
  container=$("${build[@]}" from scratch)
  base=$("${build[@]}" mount "$container")
  debootstrap --variant=minbase bookworm "$base" >"$work/debootstrap.log"
  rm -rf "$base"/var/cache/apt/* "$base"/var/lib/apt/lists/*
  "${build[@]}" commit --quiet --rm "$container" localhost/everstep-base >/dev/null
fi

say "downloading wheels"
given=$work/given
mkdir -p "$given"
fetch=("$python" -m pip download --quiet --dest "$given" --find-links "$given")
fetch+=(--constraint constraints.txt)
"${fetch[@]}" --no-deps --index-url "$cpu_index" --retries 2 --timeout 15 torch
bom=$(grep -o 'cyclonedx-bom==[0-9.]*' deploy/Dockerfile)
"${fetch[@]}" '.[kubernetes,metrics]' "$bom" setuptools
printf '[global]\nno-index = true\nfind-links = /given\n' >"$given/pip.conf"

say "building the image"
"${build[@]}" bud --isolation chroot --pull-never --file deploy/Dockerfile --tag "$image" \
  --build-arg BASE=localhost/everstep-base --build-context given="$given" \
  --build-arg VERSION="$version" --build-arg REVISION="$(git rev-parse HEAD)" \
  . >"$work/build.log" 2>&1 || { tail -n 30 "$work/build.log" >&2; exit 1; }

say "mounting the image"
# Remove the containers and untagged images of earlier builds.
"${build[@]}" rm --all >/dev/null
"${build[@]}" rmi --prune >/dev/null
container=$("${build[@]}" from --pull-never "$image")
root=$("${build[@]}" mount "$container")
ln -sfn "$root" "$work/root"

megabytes() {
  du --summarize --total --block-size=1 "$@" | awk 'END {printf "%.0f", $1 / 1e6}'
}
packages=$(echo "$root"/opt/everstep/lib/python3*/site-packages)
all=$(megabytes "$root")
environment=$(megabytes "$root/opt")
torch=$(megabytes "$packages/torch")
megatron=$(megabytes "$packages/megatron")
own=$(megabytes "$packages/everstep")
say "$image"
printf '%6d MB  %s\n' \
  $((all - environment)) "Debian and Python" \
  "$torch" "torch" \
  "$megatron" "megatron-core" \
  "$own" "everstep" \
  $((environment - torch - megatron - own)) "other Python packages" \
  "$all" "total"
