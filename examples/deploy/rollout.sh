#!/bin/sh
# Usage: sh rollout.sh [--found | --rejoin | --force] WHEEL MACHINE_DIRECTORY...
# Passes its arguments to "shardraft deploy rollout". See docs/operate/change-cluster.md.
set -eu
option=; case $1 in --*) option=$1; shift;; esac
wheel=$1; shift
exec shardraft deploy rollout ${option:+"$option"} --wheel "$wheel" -- "$(dirname -- "$1")" "$@"
