# This workflow is untested until it has run on GitHub. Remove this comment once it has passed there.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 5 * * 1" # for .ci/run full, and for govulncheck, whose findings change without a commit
  workflow_dispatch:
    inputs:
      full:
        description: Run .ci/run full
        type: boolean

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ (github.event_name == 'schedule' || inputs.full) && 240 || 90 }}
    # .ci/run needs Debian and root, because it installs Chromium and Docker with apt-get. Debian 12 has Python 3.11.
    container:
      image: golang:1.26-bookworm # bench/peers needs Go 1.26
      # --privileged and --cgroupns let scripts/ci-docker start its own engine. --init reaps the processes that
      # tests kill. With --shm-size, the test servers keep their data in memory if the runner has enough.
      options: --privileged --cgroupns=host --init --shm-size=10g
      volumes:
        - /tmp # holds the data of that engine, whose overlay file system cannot be stacked on the container's
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # tests/compat builds earlier releases, and make test/install resolves tags
          persist-credentials: false
      - name: Let git use the workspace, which belongs to the runner's user
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install Python
        run: apt-get update -q && apt-get install -qy --no-install-recommends python3 python3-venv
      - uses: mamba-org/setup-micromamba@v3 # .ci/run installs MongoDB with it
        with:
          init-shell: none
      - run: .ci/run ${{ (github.event_name == 'schedule' || inputs.full) && 'full' || '' }}

  # This check is not part of .ci/run, because it needs the vulnerability database at vuln.go.dev.
  govulncheck:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version: stable
          check-latest: true # an older patch release would cause findings in the standard library
          cache: false
      - run: go install golang.org/x/vuln/cmd/govulncheck@latest
      - name: Check the library and the command
        run: govulncheck ./...
      - name: Check otelmongostore
        run: govulncheck ./...
        working-directory: otelmongostore
