# Attaches the files of a version to a draft release. A person publishes them:
# see docs/internals/releases.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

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
      - run: .ci/prepare-runner
      # The build of the image for ARM runs a command in it.
      - run: tests/tools/apt qemu-user-static
      - run: cluster/package
      - name: Check that the tag names this version
        run: ls "target/package/lockring-client-${GITHUB_REF_NAME#v}.crate"
      - uses: actions/upload-artifact@v6
        with:
          name: files
          path: |
            target/package/lockring-*.*
            target/package/SHA256SUMS

  draft:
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
