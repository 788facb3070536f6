name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      stages: ${{ steps.list.outputs.stages }}
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
        with:
          persist-credentials: false
      - id: list
        run: echo "stages=$(.ci/nightly --list | jq -cRn '[inputs | split(" ")[0]]')" >>"$GITHUB_OUTPUT"

  stage:
    name: ${{ matrix.stage }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.list.outputs.stages) }}
    runs-on: ubuntu-24.04
    # The stages need root and Debian's packages. Five of them create loop devices, namespaces or control groups.
    container:
      image: python:${{ matrix.stage == 'python3.15' && '3.15' || matrix.stage == 'python3.14' && '3.14' || matrix.stage == 'python3.13' && '3.13' || matrix.stage == 'python3.12' && '3.12' || '3.11' }}-bookworm
      options: --init --shm-size=1g --cap-add SYS_NICE ${{ (matrix.stage == 'mounts' || startsWith(matrix.stage, 'system') || matrix.stage == 'deploy' || matrix.stage == 'containers') && '--privileged --volume /dev:/dev' || '' }}
    timeout-minutes: 120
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
      - if: matrix.stage == 'containers' || matrix.stage == 'platforms'
        uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: git config --system safe.directory '*' # The workspace belongs to a user outside the container.
      - run: SHARDRAFT_CONFORMANCE_DIR="$PWD/build/conformance" .ci/nightly "$STAGE"
        env:
          STAGE: ${{ matrix.stage }}
      - if: failure() && (matrix.stage == 'soak' || matrix.stage == 'ui' || matrix.stage == 'system')
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: ${{ matrix.stage }}
          path: |
            build/soak
            build/screenshots
            build/system
