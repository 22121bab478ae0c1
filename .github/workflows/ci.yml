# This workflow passes actionlint, but has not run on GitHub. Its commands have never run on macOS,
# and for Windows only under Wine. Tests that need real datasets are skipped.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.resolution }} versions
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - resolution: highest
            command: .ci/run
          # Both tiers. Lint and types are checked with the newest tools only.
          - resolution: lowest-direct
            command: uv run pytest -m "not integration and not slow"
    env:
      # Set for the whole job, because each `uv run` without it would install the newest versions.
      UV_RESOLUTION: ${{ matrix.resolution }}
    steps:
      - name: Free disk space for torch's CUDA libraries
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: astral-sh/setup-uv@v7
        with:
          enable-cache: false
      - run: ${{ matrix.command }}

  readme:
    name: README on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, macos-15, windows-2025]
    steps:
      - name: Free disk space for torch's CUDA libraries
        if: runner.os == 'Linux'
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: astral-sh/setup-uv@v7
        with:
          enable-cache: false
      - run: uv run fedlocal
      - run: uv run pytest
