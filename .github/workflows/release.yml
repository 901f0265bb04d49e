name: Release files

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  dist:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag is the version in Cargo.toml
        run: grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Check the dependencies for advisories
        run: |
          deploy/deps.sh lint
          .ci/tools
          target/tools/bin/cargo-deny check advisories
      - run: make dist
        env:
          WEFT_ALSO_FOR: aarch64
      - run: make test-reproducible
      - uses: actions/upload-artifact@v6
        with:
          name: weft-${{ github.ref_name }}
          path: target/packages
          if-no-files-found: error
