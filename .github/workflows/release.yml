# Attaches the files of a version to a draft release. A person publishes them:
# see docs/internals/releases.md. A run by hand builds and tests the files, and creates no release.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions: {}

jobs:
  # This job runs the code of dependencies, so it gets neither a cache nor the right to write.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag names this version
        if: github.event_name == 'push'
        run: grep --line-regexp --fixed-strings "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - run: .ci/prepare-runner
      # The build of the image for ARM runs a command in it.
      - run: tests/tools/apt qemu-user-static
      - run: cluster/package
      - run: .ci/try-release target/package
      - uses: actions/upload-artifact@v6
        with:
          name: files
          path: |
            target/package/lockring-*.*
            target/package/SHA256SUMS

  draft:
    if: github.event_name == 'push'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: files
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes 'See CHANGELOG.md.' ./*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
