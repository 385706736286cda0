# Builds, signs and drafts a release for a tag such as v0.1.0; see docs/reference/operations/install.md.
# Only the job `package` sees the release key, and it compiles no dependency.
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
      - run: deploy/setup build
      - name: Build
        run: |
          export PATH=$HOME/.cargo/bin:$PATH
          deploy/build-console
          test -e control-plane/console/embed/dist/.sources
          cargo build --release --locked -p gantry-cli --features jemalloc
          test "$(target/release/gantry --version)" = "gantry ${GITHUB_REF_NAME#v}"
      - uses: actions/upload-artifact@v4
        with:
          name: linux-${{ matrix.architecture }}
          path: target/release/gantry

  macos:
    strategy:
      matrix:
        architecture: [aarch64, x86_64]
    runs-on: macos-15
    env:
      TARGET: ${{ matrix.architecture }}-apple-darwin
    steps:
      - uses: actions/checkout@v4
      - name: Build
        run: |
          rustup toolchain install
          rustup target add "$TARGET"
          cargo build --release --locked -p gantry-cli --target "$TARGET"
      - if: matrix.architecture == 'aarch64'
        run: target/"$TARGET"/release/gantry check -f deploy/examples/python-worker/compose.yaml
      - uses: actions/upload-artifact@v4
        with:
          name: macos-${{ matrix.architecture }}
          path: target/${{ env.TARGET }}/release/gantry

  package:
    needs: [linux, macos]
    runs-on: ubuntu-24.04
    container: debian:12
    environment: release
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: binaries
      - run: apt-get update -qq && apt-get install -y -qq build-essential ca-certificates curl && deploy/setup package arm64
      - name: Package and sign
        env:
          SECRET_KEY: ${{ secrets.MINISIGN_SECRET_KEY }}
          PUBLIC_KEY: ${{ vars.MINISIGN_PUBLIC_KEY }}
        run: |
          export PATH=$HOME/.cargo/bin:$PATH
          version=${GITHUB_REF_NAME#v}
          keys=$(mktemp -d)
          trap 'rm -r "$keys"' EXIT
          echo "${SECRET_KEY:?}" >"$keys/release.key"
          echo "${PUBLIC_KEY:?}" >"$keys/release.pub"
          chmod +x binaries/*/gantry
          for dir in binaries/linux-*; do
            cargo xtask package --architecture "${dir#*-}" --binary "$dir/gantry" --key "$keys/release.key" --out release
          done
          for dir in binaries/macos-*; do
            install -D "$dir/gantry" "$dir/usr/bin/gantry"
            install -D -m 644 LICENSE "$dir/usr/share/doc/gantry/copyright"
            tar --owner=0 --group=0 -czf "release/gantry-$version-${dir#*/}.tar.gz" -C "$dir" usr
          done
          cp deploy/install release
          cd release
          sha256sum gantry* install >SHA256SUMS
          minisign -Sm SHA256SUMS -s "$keys/release.key" -t "checksums of gantry $version"
      - name: Install the release
        run: release/install --key release/release.pub release && gantry --version
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: release

  publish:
    needs: package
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
