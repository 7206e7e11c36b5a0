# everstep for hosts without accelerators; Dockerfile.cuda is for those with NVIDIA GPUs.
#
#   docker build -f deploy/Dockerfile -t everstep:0.4.0 .
#
# docs/kubernetes.md tells more. `make image` builds it without a registry and without a daemon.

# Debian 12, with Python 3.11. For the digest of another base:
# docker buildx imagetools inspect debian:bookworm-slim
ARG BASE=docker.io/library/debian:bookworm-slim@sha256:abd67ffcfa541b485a3dff59865ab629aa048a6c613e639d36e7456b0b229241

# For builds that need pip settings of their own: --build-context given=DIR, with a pip.conf and all
# that it names, such as wheels or certificates. Nothing of it gets into the image.
FROM scratch AS given

FROM ${BASE} AS build
# The base is pinned; of the packages Debian's mirrors keep the newest versions only.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates python3-venv \
    && rm -rf /var/lib/apt/lists/* \
    && python3 -m venv /pip
WORKDIR /source
# As a variable, constraints also hold for what packages are built with.
ENV PATH=/pip/bin:${PATH} \
    PIP_CONFIG_FILE=/given/pip.conf \
    PIP_CONSTRAINT=/source/constraints.txt \
    PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PIP_NO_CACHE_DIR=1
COPY constraints.txt ./
# PyPI's torch brings CUDA.
ARG TORCH_INDEX=https://download.pytorch.org/whl/cpu
RUN --mount=type=bind,from=given,target=/given \
    pip wheel --wheel-dir /wheels --no-deps --index-url "${TORCH_INDEX}" torch
COPY . ./
RUN --mount=type=bind,from=given,target=/given \
    pip wheel --wheel-dir /wheels --find-links /wheels '.[etcd,kubernetes,metrics]'
# Modules are compiled now, as nobody can write there later. Only compilers and torch's own tests
# need what is removed.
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
# Examples, to run without a file of one's own.
COPY configs /everstep/configs
WORKDIR /everstep
# Only /tmp, /dev/shm and the directory of the run have to be writable.
ENV PATH=/opt/everstep/bin:${PATH} \
    HOME=/tmp \
    PYTHONDONTWRITEBYTECODE=1
USER 10001:10001
ENTRYPOINT ["everstep"]
CMD ["--help"]

ARG VERSION=0.4.0
ARG REVISION=unknown
LABEL org.opencontainers.image.title="everstep" \
    org.opencontainers.image.description="A fault-tolerant, elastic runtime for large-model pretraining on Megatron-core" \
    org.opencontainers.image.licenses="Apache-2.0" \
    org.opencontainers.image.version="${VERSION}" \
    org.opencontainers.image.revision="${REVISION}"
