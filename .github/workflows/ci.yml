# Each job calls some steps of .ci/run. `.ci/run all` runs all of them on one machine.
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

env:
  # Pinned, because each new clippy has new pedantic lints, and they are errors. weekly.yml tries the newest compiler.
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  step:
    name: ${{ matrix.steps }}
    # Pinned, because the steps use its conda and its version of PostgreSQL. Later images have no conda.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # A job with `cache` restores the cache of the job of that name, and saves none. A repository has 10 GB for all.
        include:
          - steps: format workflows lint
          - steps: published features
          - steps: msrv
          - { steps: docs, cache: format workflows lint }
          - steps: packages
          - steps: fuzz
          - steps: dependencies
          - steps: tests
          - { steps: pipelines full-scale end-to-end, cache: tests }
          - { steps: short-examples examples, cache: tests }
          - { steps: benches, cache: tests }
          - steps: peers
          - { steps: kinesis-mock, cache: tests }
          - { steps: moto template, cache: tests }
          - { steps: postgres pgbouncer postgres-17, cache: tests }
          - { steps: printed mixed, cache: tests }
          - { steps: mysql copied nginx, cache: tests }
          - { steps: all-features seaweedfs readers, cache: tests }
          - { steps: glue, cache: tests }
          - { steps: kcl, cache: tests }
          - { steps: ops outage trial, cache: tests }
          - steps: arm macos windows
    steps:
      - uses: actions/checkout@v7
        with:
          # The steps `printed` and `mixed` need the commit of the last release.
          fetch-depth: 0
      - name: Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy --component rustfmt
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: ${{ matrix.cache || matrix.steps }}
          save-if: ${{ !matrix.cache && github.ref == 'refs/heads/main' }}
      - name: Cache the tools that the steps install
        uses: actions/cache@v5
        with:
          path: ~/.cache/kinesis-stream-ci
          key: tools-${{ matrix.steps }}-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('.ci/steps', '.ci/with-*') }}
      - run: .ci/run ${{ matrix.steps }}

  arm:
    name: tests on Arm
    # Unlike QEMU, this runner has Arm's weaker memory ordering.
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - name: Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: .ci/run tests

  check:
    name: check on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 75
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v7
      - name: Rust
        run: rustup toolchain install ${{ env.RUSTUP_TOOLCHAIN }} --profile minimal
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: cargo check --locked --package kinesis-stream --all-features
      - run: cargo run --locked --example earthquakes
      - run: cargo test --locked --workspace --no-run
      - run: cargo test --locked --workspace --lib
