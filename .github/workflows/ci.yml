name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          # The lints compare the formats of each released version with its tag.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - run: .ci/prepare-runner
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry
            ~/.m2/repository
            ~/go/pkg/mod
            target/debug
            target/tools
          key: tests-${{ hashFiles('Cargo.*', 'cluster/Dockerfile', 'docs/site/build', 'tests/setup', 'tests/tools/*') }}
      - run: .ci/run
      - name: Render the chart
        run: target/tools/python/bin/python tests/level3/chart
        env:
          SECTIONS: rendering
          WORK: ${{ runner.temp }}
          LOCKRING: ${{ github.workspace }}/target/debug/lockring
          LOCKRING_PLANT: none
