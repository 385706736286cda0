# Tests, builds, signs and drafts a release for a tag such as v0.1.0; see docs/design/releases.md. It has not run on GitHub yet.
# Only the job `package` sees the release key, and it compiles nothing.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  test:
    uses: ./.github/workflows/test.yml

  linux:
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    # The binary needs the glibc of the system that builds it, or a later one.
    container: debian:12
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: deploy/setup build
      - run: deploy/release/build linux-${{ matrix.architecture }} inputs
      - uses: actions/upload-artifact@v4
        with:
          name: linux-${{ matrix.architecture }}
          path: inputs/linux-${{ matrix.architecture }}

  macos:
    strategy:
      matrix:
        architecture: [aarch64, x86_64]
    runs-on: macos-15
    steps:
      - uses: actions/checkout@v4
      - run: deploy/release/build macos-${{ matrix.architecture }} inputs
      - uses: actions/upload-artifact@v4
        with:
          name: macos-${{ matrix.architecture }}
          path: inputs/macos-${{ matrix.architecture }}

  notices:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: rustup toolchain install
      - run: deploy/release/notices inputs/notices
      - uses: actions/upload-artifact@v4
        with:
          name: notices
          path: inputs/notices

  package:
    needs: [test, linux, macos, notices]
    runs-on: ubuntu-24.04
    container: debian:12
    environment: release
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: inputs
      # The arm64 binary is emulated to write its man pages and completions.
      - run: apt-get update -qq && apt-get install -y -qq --no-install-recommends minisign qemu-user libgcc-s1-arm64-cross
      - run: deploy/release/assemble "${GITHUB_REF_NAME#v}" inputs release
        env:
          MINISIGN_SECRET_KEY: ${{ secrets.MINISIGN_SECRET_KEY }}
          MINISIGN_PUBLIC_KEY: ${{ vars.MINISIGN_PUBLIC_KEY }}
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: release

  check:
    needs: package
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: release
          path: release
      - run: sudo tests/packages/run release

  publish:
    needs: check
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --draft --generate-notes ./*
        env:
          GH_TOKEN: ${{ github.token }}
