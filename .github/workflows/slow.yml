# Runs the tests that .config/nextest.toml keeps out of pull requests. It has not run on GitHub yet.
name: Slow tests

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency: slow

jobs:
  test:
    # The tests create namespaces, cgroups and mounts, so they run as root and outside a container.
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - name: Free disk space, and remove the packages that conflict with the distribution's Docker
        run: |
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet
          sudo apt-get purge -y -qq '?installed?name(^docker-)' '?installed?name(^containerd)'
      - run: sudo env "PATH=$PATH" CI=true tests/run long slow
