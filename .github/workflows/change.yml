name: change

on:
  pull_request:
  push:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: python:3.14-slim-bookworm
      options: --init --privileged # The tests create network namespaces, and load eBPF programs.
    steps:
      - run: apt-get update && apt-get install -y ca-certificates git procps
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The tests run released commits.
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run
