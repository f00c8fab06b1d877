# Each job calls a step of .ci/run, which runs all of them on one machine.
name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  step:
    name: ${{ matrix.steps }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - steps: format lint
          - steps: published features
          - steps: msrv
          - steps: docs
          - steps: api
          - steps: fuzz
          - steps: dependencies
          - steps: tests
          - steps: examples
          - steps: benches
          - steps: peers
          - steps: kinesis-mock
          - steps: moto
          - steps: postgres
          - steps: mixed
          - steps: seaweedfs
          - steps: kcl
          - steps: ops outage
    steps:
      - uses: actions/checkout@v4
        with:
          # The steps `api` and `mixed` need the commit of the last release.
          fetch-depth: 0
      - name: Rust
        run: |
          rustup toolchain install stable --profile minimal --component clippy --component rustfmt
          rustup default stable
      - run: .ci/run ${{ matrix.steps }}

  check:
    name: check on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v4
      - name: Rust
        run: |
          rustup toolchain install stable --profile minimal
          rustup default stable
      - run: cargo check --locked --package kinesis-stream --all-features
