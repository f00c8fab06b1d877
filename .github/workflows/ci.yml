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

env:
  # Pinned, because each new clippy has new pedantic lints, and they are errors. weekly.yml tries the newest compiler.
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  step:
    name: ${{ matrix.steps }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # A job with `cache` restores the cache of the job of that name, and saves none. A repository has 10 GB for all.
        include:
          - steps: format lint
          - steps: published features
          - steps: msrv
          - { steps: docs, cache: format lint }
          - steps: packages
          - steps: api
          - steps: fuzz
          - steps: dependencies
          - steps: tests
          - { steps: examples, cache: tests }
          - { steps: benches, cache: tests }
          - steps: peers
          - { steps: kinesis-mock, cache: tests }
          - { steps: moto, cache: tests }
          - { steps: postgres, cache: tests }
          - { steps: mixed, cache: tests }
          - { steps: copied, cache: tests }
          - { steps: seaweedfs readers, cache: tests }
          - { steps: kcl, cache: tests }
          - { steps: ops outage, cache: tests }
    steps:
      - uses: actions/checkout@v4
        with:
          # The steps `api` and `mixed` need the commit of the last release.
          fetch-depth: 0
      - name: Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy --component rustfmt
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: ${{ matrix.cache || matrix.steps }}
          save-if: ${{ !matrix.cache && github.ref == 'refs/heads/main' }}
      - name: Cache the tools that the steps install
        uses: actions/cache@v4
        with:
          path: ~/.cache/kinesis-stream-ci
          key: tools-${{ matrix.steps }}-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('.ci/run', '.ci/with-*') }}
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
        run: rustup toolchain install ${{ env.RUSTUP_TOOLCHAIN }} --profile minimal
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: cargo check --locked --package kinesis-stream --all-features
