# Runs the test suite for pull requests, the main branch and releases. It has not run on GitHub yet.
name: Test

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        script: [tests/run, tests/packages/workflows]
    # The tests create namespaces, cgroups and mounts, so they run as root and outside a container.
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - name: Free disk space, and remove the packages that conflict with the distribution's Docker
        if: matrix.script == 'tests/run'
        run: |
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet
          sudo apt-get purge -y -qq '?installed?name(^docker-)' '?installed?name(^containerd)'
      - run: sudo env "PATH=$PATH" CI=true ${{ matrix.script }}
