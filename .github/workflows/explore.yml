# The Tests workflow uses fixed seeds, so that a change cannot fail for an unrelated reason. This workflow runs the
# randomized tests and the simulators with seeds that have not run before. A failure prints the seed that repeats it.
# The test files run in reverse order, so that a test that depends on their order fails. The long tests with the
# mark `nightly` run only here.
name: Explore new seeds

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  explore:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: python:3.11-bookworm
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
          echo "SEED=$((1000000 + GITHUB_RUN_NUMBER * 1000))" >>"$GITHUB_ENV"
      - name: Run the tests
        run: .ci/run tests --seed="$SEED" --reverse-files --nightly
      - name: Run the simulators
        if: ${{ !cancelled() }}
        run: |
          .venv/bin/python -m tests.simulation --seeds 1000 --from "$SEED"
          for name in sites sites.many_sites offloading lifecycle copies sharing releases; do
            .venv/bin/python -m "tests.simulation.$name" --seeds 100 --from "$SEED"
          done

  mutants:  # fails only for a mutant that no seed catches
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Search for a seed that catches each mutant
        run: |
          python3 -m venv .venv
          .venv/bin/pip install -q -e ".[test]"
          .venv/bin/pytest -q --mutants -n auto

  plone-recovery:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        constraints:  # one for each of TESTED_PLONE_VERSIONS in ops/plone/command.py
          - https://dist.plone.org/release/6.1-latest/constraints.txt
          - helm/examples/plone/constraints.txt
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install Plone, RaftStorage and SeaweedFS
        run: |
          python3 -m venv .venv
          .venv/bin/pip install -q ".[test]"
          python3 -m venv .cache/plone
          .cache/plone/bin/pip install -q -c "${{ matrix.constraints }}" Plone ".[backup,node]"
          "$CONDA/bin/conda" create -q -y -p "$PWD/.cache/seaweedfs" --override-channels -c conda-forge 'seaweedfs>=4.18'
      - name: Recover deleted content
        run: |
          .venv/bin/python -m tests.campaigns.plone.recovery .cache/plone "$RUNNER_TEMP/recovery" \
            --seed "$((GITHUB_RUN_NUMBER * 1000))" --seeds 30
