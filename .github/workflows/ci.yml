name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # The eBPF object is reproducible only on Debian 12.
      image: rust:1-bookworm
      # The tests create network namespaces and run container engines. The root of a private cgroup
      # namespace would hold the job's processes, so it could not pass controllers on to containers.
      options: --privileged --init --cgroupns=host
      volumes:
        - /lib/modules:/lib/modules:ro
        # The engines cannot store their images on the container's overlay file system.
        - /tmp
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  site:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: make site
      - uses: actions/upload-artifact@v6
        with:
          name: site
          path: target/site
          # The manual links to scripts in .ci.
          include-hidden-files: true
