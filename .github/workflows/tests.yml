name: Tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: tests-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    container:
      # The tests use packages of Debian 12. They also create network namespaces and mount small disks.
      image: python:${{ matrix.python }}-bookworm
      options: --init --privileged --tmpfs /dev/shm:exec,size=8g
    env:
      PYTHON: /usr/local/bin/python3
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # the compatibility tests run earlier releases from the history
          persist-credentials: false
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -q
          apt-get install -q -y --no-install-recommends iproute2 npm
      - uses: mamba-org/setup-micromamba@v2  # for SeaweedFS, without which the tests of a real S3 server skip
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Run all checks
        run: .ci/run tests
      - name: Test the lowest dependency versions
        if: matrix.python == '3.11'
        run: tests/lowest/run
