# This workflow is untested until it has run on GitHub. Remove this comment once it has passed there.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 5 * * 1" # for .ci/run release, and for govulncheck, whose findings change without a commit
  workflow_dispatch:
    inputs:
      level:
        description: The level of .ci/run
        type: choice
        options: [full, release]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'pull_request' && 60 || 360 }}
    env: # a pull request has no level, and gets the gate
      LEVEL: ${{ inputs.level || (github.event_name == 'schedule' && 'release') || (github.event_name == 'push' && 'full') || '' }}
    # .ci/run needs Debian and root, because it installs Chromium and Docker with apt-get.
    container:
      image: golang:1.27-bookworm
      # --privileged and --cgroupns let scripts/ci-docker start its own engine. --init reaps the processes that
      # tests kill. With --shm-size, the test servers keep their data in memory if the runner has enough.
      options: --privileged --cgroupns=host --init --shm-size=10g
      volumes:
        - /tmp # holds the data of that engine, whose overlay file system cannot be stacked on the container's
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # tests/compat builds the latest release, and make test/install resolves tags
          persist-credentials: false
      - name: Let git use the workspace, which belongs to the runner's user
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v3 # .ci/run installs MongoDB with it
        with:
          init-shell: none
      - name: Install Python, because Debian's is too old
        run: |
          micromamba create -y -p /opt/python -c conda-forge "python=$(cat .python-version)" pip
          echo /opt/python/bin >>"$GITHUB_PATH"
      - run: .ci/run $LEVEL

  # The README's two commands, with the system's own make, shell and tools.
  macos:
    runs-on: macos-15
    timeout-minutes: 45
    env:
      MONGOSTORE_TEST_SERVER: path,download # the runner has neither Docker nor conda
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version: stable
      - run: make demo
      - run: make test

  # The runner has a mongod, but no Linux containers. The packages that are left out assume a Unix shell or its error texts.
  windows:
    runs-on: windows-2025
    timeout-minutes: 45
    env:
      MONGOSTORE_TEST_URI: mongodb://127.0.0.1:27117
      MONGOSTORE_TEST_RS_URI: mongodb://127.0.0.1:27118/?replicaSet=rs0
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version: stable
      - name: Start a standalone and a replica set, and test the store, flow and the test kit
        run: |
          start() { mkdir "$RUNNER_TEMP/$1" && mongod --port "$@" --dbpath "$RUNNER_TEMP/$1" --setParameter enableTestCommands=1 >/dev/null; }
          start 27117 &
          start 27118 --replSet rs0 &
          mongosh 'mongodb://127.0.0.1:27118/?directConnection=true&serverSelectionTimeoutMS=60000' \
            --eval 'rs.initiate({_id: "rs0", members: [{_id: 0, host: "127.0.0.1:27118"}]})'
          go test -short -timeout 30m -skip TestDatabaseStartsReplicaSetByDefault . ./tests/costs ./mongostoretest
          go test -run 'Example|CancelGuard|SnapshotBytes|OnlyAShutdown|ChildTakesTheOutcome|WaitersPoll|OnlyAQuietEngine' ./flow
      - name: Test the removal of containers, with a fake docker command
        run: go test -run 'TestContainerIsRemoved|TestAdviceOnWindows' ./internal/testenv/mongod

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
