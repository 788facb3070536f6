#!/bin/sh
# Usage: sh rollout.sh [--found | --rejoin | --force] WHEEL MACHINE_DIRECTORY...
set -eu
option=; case $1 in --*) option=$1; shift;; esac
wheel=$1; shift
# Each wheel gets its own environment, so that a running service keeps its files.
venv=/opt/shardraft/$(basename "$wheel" | cut -d- -f2)-$(sha256sum < "$wheel" | cut -c1-8)
for directory; do
  address=$(sed -n 's/^ *"address": "\(.*\)".*/\1/p' "$directory/machine.json")
  given=$option
  if [ "$option" = --found ] && ! grep -q '"is_founder": true' "$directory/machine.json"; then given=; fi
  echo "== $address"
  # A login may print anything, so no output of the machine becomes part of a command.
  copy=/tmp/shardraft-$(od -An -N12 -tx1 /dev/urandom | tr -d ' \n')
  ssh "$address" "mkdir -m 700 $copy"
  scp -qr "$wheel" "$directory" "[$address]:$copy" || { ssh "$address" "rm -r $copy"; exit 1; }
  ssh -t "$address" "sudo sh -ec '
    trap \"rm -r $copy\" EXIT; trap \"exit 1\" HUP INT TERM; umask 022
    test -e $venv/bin/pip || python3 -m venv $venv
    $venv/bin/pip install --quiet $copy/*.whl
    mkdir -p /opt/shardraft/bin
    ln -sf $venv/bin/shardraft /opt/shardraft/bin/
    ln -sf /opt/shardraft/bin/shardraft /usr/local/bin/
    /usr/local/bin/shardraft deploy install $copy/$(basename "$directory") $given'" ||
    { code=$?; ssh "$address" "rm -rf $copy" || :; exit $code; }  # If sudo has failed, no trap was set.
done
