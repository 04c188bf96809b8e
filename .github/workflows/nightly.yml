# It leaves out `kubernetes`, which needs cgroup v1 and micromamba, and `docker`, which is not known to run in this
# container. Run both on your own machine. deploy/release demands them.
name: nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  deep:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: python:3.14-slim-bookworm
      options: --init --privileged # The tests create network namespaces, and boot containers.
    steps:
      - run: apt-get update && apt-get install -y ca-certificates curl git procps
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # The tests run released commits.
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - uses: dtolnay/rust-toolchain@stable # On Python 3.15, pip builds orjson for this Debian.
      - run: python3 -m venv /opt/uv && /opt/uv/bin/pip install uv && /opt/uv/bin/uv python install 3.15
      - run: NEWEST_PYTHON=$(/opt/uv/bin/uv python find 3.15) .ci/deep --fresh --without kubernetes --without docker
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs
          path: build/checks/*.log
