# All other tests pin their Megatron. This shows what its next release would break, and blocks no merge.
name: upstream

on:
  schedule:
    - cron: "43 4 * * *"
  workflow_dispatch:
    inputs:
      ref:
        description: A branch, tag or commit of Megatron-LM
        default: main

permissions:
  contents: read

jobs:
  verify:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        ref: ${{ fromJSON(inputs.ref && format('[{0}]', toJSON(inputs.ref)) || '["main", "dev"]') }}
        model: [dense, moe, config]
    container:
      image: python:3.11-bookworm
      options: --init --shm-size 4g
    steps:
      - uses: actions/checkout@v5
        with:
          path: everstep
          fetch-depth: 0 # pip clones this checkout
          persist-credentials: false
      - uses: actions/checkout@v5
        with:
          repository: NVIDIA/Megatron-LM
          ref: ${{ matrix.ref }}
          path: Megatron-LM
          persist-credentials: false
      - run: git config --global --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: make -C everstep verify-megatron MEGATRON_LM=../Megatron-LM MODEL=${{ matrix.model }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ strategy.job-index }}
          path: everstep/runs/verify-megatron
