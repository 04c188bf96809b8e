name: change

on:
  pull_request:
  push:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        steps: # The last job has all that the others lack.
          - virtual-clock
          - defects fixed-seeds
          - --without virtual-clock --without defects --without fixed-seeds
    container:
      image: python:3.14-slim-bookworm
      options: --init --privileged # The tests create network namespaces, and load eBPF programs.
    steps:
      - run: apt-get update && apt-get install -y ca-certificates git procps
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # The tests run released commits.
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run ${{ matrix.steps }}
