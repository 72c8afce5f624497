name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # Runs as an ordinary user, which proves that `make test` needs no root.
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/interop/go/go.mod
          cache-dependency-path: tests/interop/go/go.sum
      - run: rustup toolchain install 1.100 --profile minimal --component clippy,rustfmt && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - run: make lint
      - run: make test

  test-system:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests need Debian's browsers, network namespaces, loop devices and IPv6.
    container:
      image: rust:1.100-trixie
      options: --privileged --init --shm-size 2g --volume /dev:/dev --sysctl net.ipv6.conf.all.disable_ipv6=0
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/interop/go/go.mod
          cache-dependency-path: tests/interop/go/go.sum
      - run: git config --global --add safe.directory "$PWD"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: Swatinem/rust-cache@v2
      - run: make test-system
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: artifacts
          path: artifacts

  # This job has never run: it was written without a Mac. Remove `continue-on-error` once it passes.
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    continue-on-error: true
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - run: make program
      - run: |
          make demo &
          curl --fail --retry 60 --retry-all-errors --retry-delay 1 http://127.0.0.1:7880/demo/api/cluster
          pkill -f 'flotilla demo'
      - run: make test

  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: EmbarkStudios/cargo-deny-action@v2
