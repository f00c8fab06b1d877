# The steps of .ci/run that take long, or that can fail without a change to this repository.
name: weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  step:
    name: ${{ matrix.step }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        step: [newest, minimal, advisories, many-seeds, fuzzing]
    steps:
      - uses: actions/checkout@v7
      - name: Rust
        run: |
          rustup toolchain install stable --profile minimal
          rustup default stable
      - run: .ci/run ${{ matrix.step }}
      - name: Keep the inputs that crashed a fuzz target
        if: failure() && matrix.step == 'fuzzing'
        uses: actions/upload-artifact@v7
        with:
          name: fuzz-artifacts
          path: fuzz/artifacts
