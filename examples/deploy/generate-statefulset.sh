#!/usr/bin/env bash
# Prints statefulset.yaml. After a change to the chart, run in this directory:
#   bash generate-statefulset.sh > statefulset.yaml
set -euo pipefail
echo "# Three shardraft hosts with mutual TLS, for Kubernetes 1.31 or later. See docs/deploy/kubernetes.md."
echo "# generate-statefulset.sh generates this file from the Helm chart. Edit your own copy."
helm template shardraft "$(dirname "$0")/chart" --kube-version 1.31.0 --show-only templates/hosts.yaml \
    --set plainManifest=true,tunnel=false,hosts.updateStrategy=OnDelete | sed '1d; /^# Source: /d; /^ *$/d'
