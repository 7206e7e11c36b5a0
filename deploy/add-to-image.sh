#!/bin/sh
# The build step of Dockerfile.cuda, which mounts /source, /given and /given-megatron.
set -eu
work=$(mktemp -d)
# pip writes into the directory that it builds.
cp -R /source "$work/source"
cd "$work/source"
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1
if [ -f /given/pip.conf ]; then
  export PIP_CONFIG_FILE=/given/pip.conf
fi

if ! python3 -c 'import importlib.util, sys; sys.exit(not importlib.util.find_spec("torch"))' 2>/dev/null; then
  echo "The base image's python3 has no torch, so PyPI's torch is installed in /opt/everstep."
  # NCCL reaches InfiniBand and RoCE through libibverbs. Triton and Megatron need a compiler.
  apt-get update
  DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
    ca-certificates g++ ibverbs-providers libibverbs1 make openssl python3-dev python3-venv
  rm -rf /var/lib/apt/lists/*
  python3 -m venv /opt/everstep
  hash -r
  export PIP_CONSTRAINT="$PWD/constraints.txt"
  python3 -m pip install torch megatron-core
fi
PIP_BREAK_SYSTEM_PACKAGES=1 python3 deploy/add_packages.py

# These tools do not stay in the image, so its version constraints do not apply to them.
PIP_CONSTRAINT='' pip install --quiet --target "$work/tools" cyclonedx-bom==9.0.0 pybind11

if [ -n "$(ls -A /given-megatron)" ]; then
  if [ -e /opt/Megatron-LM ]; then
    echo "The base image already has /opt/Megatron-LM. Remove --build-context megatron." >&2
    exit 1
  fi
  cp -R /given-megatron /opt/Megatron-LM
  # Megatron would compile its dataset helpers at the first start, when the directory is read-only.
  PYTHONPATH=$work/tools make --always-make -C /opt/Megatron-LM/megatron/core/datasets
  # Its Makefile asks python3-config for the file's name, but that may belong to another Python.
  suffix=$(python3 -c 'import sysconfig; print(sysconfig.get_config_var("EXT_SUFFIX"))')
  PYTHONPATH=$work/tools make -C /opt/Megatron-LM/megatron/core/datasets LIBEXT="$suffix"
  chmod -R a+rX /opt/Megatron-LM
fi

mkdir -p /opt/everstep
# With PYTHONPATH, the bill of materials would list the tools too.
python3 -c "import runpy, sys; sys.path.insert(0, '$work/tools'); runpy.run_module('cyclonedx_py', run_name='__main__')" \
  environment --output-reproducible --of JSON -o /opt/everstep/sbom.cdx.json "$(command -v python3)" ||
  echo "WARNING: The image has no bill of materials, because of the error above." >&2

getent group 10001 >/dev/null || groupadd --gid 10001 everstep
getent passwd 10001 >/dev/null || useradd --uid 10001 --gid 10001 --no-create-home --home-dir /tmp everstep
cd /
rm -rf "$work"
everstep --version
