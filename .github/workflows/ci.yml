name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.stages }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - stages: venv check docs
          - stages: test
          - stages: planted
          - stages: compile seeds compiled builds system
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
      SHARDRAFT_CONFORMANCE_DIR: ${{ github.workspace }}/build/conformance
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
        with:
          fetch-depth: 0 # The upgrade tests run earlier commits.
          persist-credentials: false
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
        with:
          repository: etcd-io/raft
          ref: cdfbeed3149e6dd1c7881853d8ed5993ffcd6be2
          path: build/conformance/etcd-raft
          persist-credentials: false
      - id: python
        uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: constraints.txt
      - if: startsWith(matrix.stages, 'compile')
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: |
            build/compiled
            build/compiling
          key: >-
            compiled-${{ steps.python.outputs.python-version }}-${{ hashFiles('shardraft/**', 'router/**', 'schema/**',
            'compiling/**', 'pyproject.toml', 'hatch_build.py', 'constraints.txt') }}
      - run: .ci/run ${{ matrix.stages }}

  # No job needs this one, so it does not gate a release. Windows runs no hosts, so its checks use no cluster.
  other-systems:
    name: ${{ matrix.runner }}
    continue-on-error: true
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: macos-15, checks: macos_hosts.py}
          - {runner: windows-2025, checks: windows_offline.py}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.12"
      - run: python -m pip install --constraint constraints.txt . pytest
      - run: python -m pytest ${{ matrix.checks }}
        working-directory: tests/stages/platforms/guest
      - if: runner.os == 'macOS' && !cancelled()
        run: python examples/demo.py

  wheels:
    # Each wheel is a full compilation, so pull requests skip this.
    if: github.event_name != 'pull_request'
    needs: test
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
        with:
          persist-credentials: false
      - run: pipx run --spec 'cibuildwheel>=3.2,<4' cibuildwheel --output-dir dist
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: wheels-${{ matrix.runner }}
          path: dist/*.whl
          if-no-files-found: error

  portable:
    name: sdist, client wheel and manual
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.11"
      - run: make sdist client-wheel docs
      - run: tar -czf dist/shardraft-manual.tar.gz -C build docs
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: portable
          path: dist/*
          if-no-files-found: error

  image:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [wheels, portable]
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, architecture: amd64}
          - {runner: ubuntu-24.04-arm, architecture: arm64}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
        with:
          persist-credentials: false
      - run: .ci/publish-containers "$GITHUB_REF_NAME" image ${{ matrix.architecture }}
        env:
          GH_TOKEN: ${{ github.token }}

  chart:
    needs: image
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    outputs:
      notes: ${{ steps.publish.outputs.notes }}
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
        with:
          persist-credentials: false
      - id: publish
        run: .ci/publish-containers "$GITHUB_REF_NAME" chart amd64 arm64
        env:
          GH_TOKEN: ${{ github.token }}

  # Only this job may write to the repository, so it builds nothing and installs nothing.
  release:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [wheels, portable, chart]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          path: dist
          merge-multiple: true
      - run: .ci/release "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
          CONTAINER_NOTES: ${{ needs.chart.outputs.notes }}
