# A tag vVERSION publishes that version. The logic is in node/packaging/publish.sh, which `make publish-test` tests.
# After a failure, run the failed jobs again, or all of them.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

concurrency: release-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: node/packaging/publish.sh check
        env:
          GH_TOKEN: ${{ github.token }}

  ci:
    needs: check
    uses: ./.github/workflows/ci.yml

  build:
    needs: check
    runs-on: ubuntu-24.04
    # Debian 12 has the clang that built the script engine. The image of the release also takes its glibc from this system.
    container: python:3.15-bookworm
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version: "1.27"
          check-latest: true
          cache: false
      - run: node/packaging/prepare-runner.sh build
      - run: node/packaging/publish.sh build target/packages
        env:
          # The maintainer of the .debs. The default is the author of the tagged commit.
          DEBFULLNAME: ${{ vars.DEBFULLNAME }}
          DEBEMAIL: ${{ vars.DEBEMAIL }}
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/packages
          if-no-files-found: error
          compression-level: 0
          overwrite: true

  test:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: actions/download-artifact@v8
        with:
          name: packages
          path: target/packages
      # The packages run in user namespaces, which Ubuntu forbids by default.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: node/packaging/prepare-runner.sh test
      - run: make release-test

  attest:
    needs: [ci, test]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: packages
          path: target/packages
      - run: node/packaging/publish.sh subjects target/packages >target/subjects
      - id: attest
        uses: actions/attest@v4
        with:
          subject-checksums: target/subjects
      - uses: actions/upload-artifact@v7
        with:
          name: provenance
          path: ${{ steps.attest.outputs.bundle-path }}
          if-no-files-found: error
          overwrite: true

  upload:
    needs: attest
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: packages
          path: target/packages
      - uses: actions/download-artifact@v8
        with:
          name: provenance
          path: target/provenance
      - run: node/packaging/publish.sh upload target/packages target/provenance/*
        env:
          GH_TOKEN: ${{ github.token }}

  # Cargo runs the build scripts of dependencies here, so this job may write nothing on GitHub.
  sdk:
    needs: upload
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: node/packaging/publish.sh sdk
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}

  finish:
    needs: sdk
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: node/packaging/publish.sh finish
        env:
          GH_TOKEN: ${{ github.token }}
