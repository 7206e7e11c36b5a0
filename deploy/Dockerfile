# The everstep image for hosts without GPUs. Use Dockerfile.cuda for NVIDIA GPUs.
#
#   docker build -f deploy/Dockerfile -t everstep:0.9.0 .
#
# See docs/kubernetes.md. `make image` builds the image without a registry or a daemon.

# Debian 12, with Python 3.11. To find the digest of another base image, run:
# docker buildx imagetools inspect debian:bookworm-slim
ARG BASE=docker.io/library/debian:bookworm-slim@sha256:abd67ffcfa541b485a3dff59865ab629aa048a6c613e639d36e7456b0b229241

# To use your own pip settings, pass --build-context given=DIR. DIR holds a pip.conf and the files
# that it names, such as wheels or certificates. None of these files end up in the image.
FROM scratch AS given

FROM ${BASE} AS build
# Only the base image is pinned, because Debian's mirrors keep only the newest package versions.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates python3-venv \
    && rm -rf /var/lib/apt/lists/* \
    && python3 -m venv /pip
WORKDIR /source
# As an environment variable, the constraints also apply to build dependencies.
ENV PATH=/pip/bin:${PATH} \
    PIP_CONFIG_FILE=/given/pip.conf \
    PIP_CONSTRAINT=/source/constraints.txt \
    PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PIP_NO_CACHE_DIR=1
COPY constraints.txt ./
# PyPI's torch includes CUDA.
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
RUN --mount=type=bind,from=given,target=/given \
    pip wheel --wheel-dir /wheels --no-deps --index-url "${TORCH_INDEX}" torch
COPY . ./
RUN --mount=type=bind,from=given,target=/given \
    pip wheel --wheel-dir /wheels --find-links /wheels '.[etcd,kubernetes,metrics]'
# Bytecode is compiled here, because the directory is read-only at run time. The removed files are
# needed only by compilers and by torch's own tests.
RUN python3 -m venv --without-pip /opt/everstep \
    && pip --python /opt/everstep/bin/python install --no-index --no-deps /wheels/*.whl \
    && rm -rf /opt/everstep/lib/python3*/site-packages/torch/include \
        /opt/everstep/lib/python3*/site-packages/torch/test \
        /opt/everstep/lib/python3*/site-packages/torch/bin/test_* \
        /opt/everstep/lib/python3*/site-packages/torch/bin/protoc*
RUN --mount=type=bind,from=given,target=/given \
    pip install cyclonedx-bom==9.0.0 \
    && cyclonedx-py environment --output-reproducible --of JSON \
        -o /opt/everstep/sbom.cdx.json /opt/everstep/bin/python

FROM ${BASE}
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends openssl python3 \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 everstep \
    && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /tmp everstep
COPY --from=build /opt/everstep /opt/everstep
# The example job files.
COPY configs /everstep/configs
WORKDIR /everstep
# Only /tmp, /dev/shm and the run directory must be writable.
ENV PATH=/opt/everstep/bin:${PATH} \
    HOME=/tmp \
    PYTHONDONTWRITEBYTECODE=1
USER 10001:10001
ENTRYPOINT ["everstep"]
CMD ["--help"]

ARG VERSION=0.9.0
ARG REVISION=unknown
LABEL org.opencontainers.image.title="everstep" \
    org.opencontainers.image.description="A fault-tolerant, elastic runtime for large-model pretraining on Megatron-core" \
    org.opencontainers.image.licenses="Apache-2.0" \
    org.opencontainers.image.version="${VERSION}" \
    org.opencontainers.image.revision="${REVISION}"
