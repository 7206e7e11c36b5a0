# Every commit runs the suites of .ci/run, side by side. The parts of `make chaos` run each night.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # The Makefile has the only lists of suites.
  list:
    runs-on: ubuntu-24.04
    outputs:
      targets: ${{ steps.list.outputs.targets }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        shell: bash
        env:
          LIST: ${{ (github.event_name == 'push' || github.event_name == 'pull_request') && 'list-ci' || 'list-chaos' }}
        run: |
          targets=$(make "$LIST" | jq --raw-input --null-input --compact-output '[inputs]')
          echo "targets=$targets" >> "$GITHUB_OUTPUT"

  make:
    name: ${{ matrix.target }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        target: ${{ fromJSON(needs.list.outputs.targets) }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ startsWith(matrix.target, 'chaos') && 180 || 60 }}
    # `make system-tools` needs Debian. Tests mount file systems, and leave orphans for init to reap.
    container:
      image: python:3.11-bookworm
      options: --init --privileged --shm-size 4g
    env:
      TORCH: cpu
      PIP_COMPILE: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests of upgrades unpack earlier releases
          persist-credentials: false
      - run: git config --global --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: make system-tools
      - run: make setup
        if: matrix.target != 'demo' && matrix.target != 'test' # they must work with only what they install
      - run: make "$TARGET"
        env:
          TARGET: ${{ matrix.target }}
          EVERSTEP_SEED: ${{ (contains(matrix.target, 'marathon') || matrix.target == 'chaos-healthy' || matrix.target == 'chaos-flags' || matrix.target == 'chaos-planted') && github.run_number || 0 }}
