# What takes too long for each change: the lowest and the newest versions, and the sweep in parts.
name: Weekly

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  make:
    name: make ${{ matrix.target }} ${{ matrix.part }}
    runs-on: ubuntu-latest
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        include:
          - {target: test-lowest, python: "3.11"}
          - target: test test-trainings CONSTRAINTS=
          - {target: sweep-local, part: tests/compatibility}
          - {target: sweep-local, part: tests/trainer/training/backends}
          - {target: sweep-local, part: tests/trainer --ignore=tests/trainer/training/backends}
          - {target: sweep-local, part: tests --ignore=tests/trainer --ignore=tests/compatibility}
          - target: sweep-cuda
          - target: sweep-stacks
          - target: sweep-cluster
    container:
      # The cluster tests install Debian's packages, and start a Kubernetes node, which needs privileges.
      image: python:${{ matrix.python || '3.15' }}-bookworm
      # The tests check that no process outlives its run, so an init process must reap orphans.
      options: --init --shm-size=1g ${{ matrix.target == 'sweep-cluster' && '--privileged' || '' }}
    env:
      UV_NO_CACHE: "true" # A cache would hold a second copy of PyTorch.
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The upgrade tests build earlier releases from the history.
          persist-credentials: false
      - name: Trust the checkout, which belongs to the runner's user
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - if: matrix.target == 'sweep-cluster'
        uses: actions/setup-go@v5
        with:
          go-version-file: tests/cluster/prometheus/go.mod
          cache-dependency-path: tests/cluster/**/go.sum
      - if: matrix.target == 'sweep-cluster'
        uses: actions/setup-node@v4
        with:
          node-version: 26
      - if: matrix.target == 'sweep-cluster'
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make ${{ matrix.target }} PART="${{ matrix.part }}"
