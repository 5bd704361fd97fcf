# Runs the tests on each system, and builds the wheels of the Python package.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      # Tests compare stored files byte by byte, so Windows must not convert their line endings.
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v6
      - run: cargo test --locked --no-fail-fast
      - run: .ci/host-tests
        shell: bash

  wheel:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, ubuntu-24.04-arm, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.10" # the wheel also works with all later versions
      - run: pip install "maturin[zig]>=1.17,<2"
      # On Linux, zig links against glibc 2.17, so that the wheel works on old distributions.
      - run: >-
          maturin build --manifest-path python/Cargo.toml --release --locked --out dist
          ${{ runner.os == 'Linux' && '--zig --compatibility manylinux2014' || '' }}
      - run: pip install dist/*.whl && python -c "import kontiki_raft" && kontiki --version
      - uses: actions/upload-artifact@v6
        with:
          name: wheel-${{ matrix.os }}
          path: dist/*.whl
