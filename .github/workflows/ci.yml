name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        part: [not extended, extended]
    runs-on: ubuntu-24.04
    timeout-minutes: 65 # .ci/run stops its tests after 57 minutes
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests extract earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with: {python-version-file: .python-version}
      - uses: actions/setup-go@v6
        with: {go-version: "1.27", cache: false}
      - uses: actions/setup-java@v5
        with: {distribution: temurin, java-version: "25"}
      - uses: actions/setup-node@v5
        with: {node-version: "26"}
      - name: Keep installed servers from starting # the tests start their own
        run: |
          printf '#!/bin/sh\nexit 101\n' | sudo tee /usr/sbin/policy-rc.d
          sudo chmod 755 /usr/sbin/policy-rc.d
      - name: Allow the user namespaces of Chromium's sandbox
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run "${{ matrix.part }}"
