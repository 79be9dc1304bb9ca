# Each change gets a job for each stage of .ci/run, and one each for Windows and macOS. Each night,
# the whole suite runs in place of `make test` and the gate.
# This workflow passes actionlint, but none of its jobs has run on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  stage:
    name: ${{ matrix.stage }}
    strategy:
      fail-fast: false
      matrix:
        stage: >-
          ${{ fromJSON(github.event_name == 'schedule'
            && '["lint", "all", "versions"]'
            || '["lint", "test", "gate", "versions"]') }}
    runs-on: ubuntu-latest
    timeout-minutes: ${{ matrix.stage == 'all' && 150 || 60 }}
    container:
      # The stages install their servers themselves, if they run as root on Debian.
      image: python:3.14-bookworm # as .python-version says; the stage `versions` installs 3.15
      # Tests kill processes, whose orphans an init must reap. They simulate full disks and cut
      # networks in namespaces, which need privileges. Their temporary files are in shared memory.
      options: --init --privileged --tmpfs /dev/shm:rw,exec,size=8g
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the compatibility tests take earlier releases from the history
          persist-credentials: false
      - name: Prepare the container
        # The runner's user owns these directories, and Git refuses another user's repository.
        run: |
          chown --recursive root: "$GITHUB_WORKSPACE" "$HOME"
          apt-get update -qq
          apt-get install -qq --yes --no-install-recommends iproute2
      - name: Install micromamba, from which the stages get Vault, Helm, Docker Compose and the other Python
        uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install GCC 16 and Node.js 26, which Debian 12 lacks
        run: |
          micromamba create --yes --quiet --prefix /opt/tools --channel conda-forge gcc=16 nodejs=26
          for name in cc gcc node npm; do ln --symbolic "/opt/tools/bin/$name" /usr/local/bin/; done
      - run: .ci/run ${{ matrix.stage }}
        env:
          TOOLS_REQUIRED: "1" # a failed installation of Vault, Helm or Compose must not skip their tests

  # The next two jobs run the tests that `make test-windows` runs under Wine, except those that need
  # PostgreSQL or a program on Linux. These tests have never run on Windows itself, or on macOS.
  windows:
    runs-on: windows-latest
    timeout-minutes: 45
    defaults:
      run:
        shell: bash # which stops at the first failed command
    steps:
      - run: git config --global core.autocrlf false # tests compare files of the repository byte for byte
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: |
          python -m pip install --require-hashes --no-deps -r requirements/windows.txt
          python -m pip install --no-deps --no-build-isolation --editable .
      - run: PYTHONPATH=tests python -m windows

  macos:
    runs-on: macos-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make .venv/.dev
      - run: PYTHONPATH=tests .venv/bin/python -m windows
        env:
          CI: "" # or a missing PostgreSQL would fail the tests that need it
