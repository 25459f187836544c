# Builds the files of a release and attaches them to the run. Publishing them is a manual step: see CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .ci/release
        env:
          TAG: ${{ github.ref_name }}
      - uses: actions/upload-artifact@v6
        with:
          name: raftstorage-${{ github.ref_name }}
          path: dist/
          if-no-files-found: error
