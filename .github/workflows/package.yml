# This workflow has never run: it was written without access to GitHub, and checked only with actionlint.
name: Package

on:
  push:
    tags: ["[0-9]+.[0-9]+.[0-9]+*"]

permissions:
  contents: read

jobs:
  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The programs then run with the glibc of Debian 12.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - run: grep -qxF "version = \"$GITHUB_REF_NAME\"" Cargo.toml
      - run: make package
      - uses: actions/upload-artifact@v4
        with:
          name: flotilla-${{ github.ref_name }}
          if-no-files-found: error
          path: |
            target/package/*.tar.xz
            target/package/*.deb
