name: CI

on:
  push:
    branches: [main]
  pull_request:
  # release.yml runs it on the tagged commit.
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # The tests mount small disks in user namespaces, which Ubuntu forbids by default.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      # A newer Clippy has new warnings, so this is the rust-version of Cargo.toml.
      - run: rustup toolchain install 1.100.1 --profile default --no-self-update && rustup default 1.100.1
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: .ci/run
