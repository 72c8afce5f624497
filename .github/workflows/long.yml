# This workflow has never run: it was written without access to GitHub, and checked only with actionlint.
name: Long tests

on:
  schedule:
    - cron: "0 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test-long:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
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
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: Swatinem/rust-cache@v2
      - run: make test-long
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: artifacts
          path: artifacts
