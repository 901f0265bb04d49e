name: Release check

on:
  push:
    tags: ["v*"]
  schedule:
    - cron: "43 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  release-check:
    runs-on: ubuntu-24.04
    # ci.yml explains these settings.
    container:
      image: rust:1-bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /lib/modules:/lib/modules:ro
        - /tmp
    steps:
      - uses: actions/checkout@v6
        with:
          # Some suites build the previous release.
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # testbed/programs/current-programs downloads from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: make release-check
        # This leaves time to upload the logs of a suite that hangs.
        timeout-minutes: 340
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: release-check
          path: target/release-check/*.log
