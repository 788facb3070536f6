#!/bin/sh
# The part of "shardraft deploy rollout" that runs on a machine, as root, in the uploaded directory.
# It is a shell script because the machine may have any version of shardraft, or none.
# Usage: sh on_machine.sh ROLE ENVIRONMENT UPLOADS LOCK_SECONDS ARGUMENT_OF_INSTALL...
# ENVIRONMENT is the path for the wheel's virtual environment, or "-" without a wheel. UPLOADS matches all uploads.
set -eu
role=$1 environment=$2 uploads=$3 lock_seconds=$4
shift 4
work=/run/shardraft-rollout
unit=/etc/systemd/system/shardraft-$role@.service
umask 077

fail() {
    echo "error: $*" >&2
    exit 1
}

# Child processes inherit the lock, so it also excludes a pip or an installation that has outlived its connection.
take_lock() {
    exec 9> "$work.lock"
    flock -n 9 && return
    echo "wait for an earlier rollout, which still runs on this machine"
    flock -w "$lock_seconds" 9 || fail "an earlier rollout still runs after $lock_seconds s: wait for it"
}

# The login deletes its upload when it is interrupted, so the installation needs its own copy.
unpack() {
    trap 'rm -rf "$work"' EXIT
    trap 'exit 130' HUP INT PIPE TERM
    rm -rf "$work"
    mkdir "$work"
    [ -e files.tar ] || fail "another rollout has deleted the uploaded files: run one rollout at a time"
    tar -xmf - -C "$work" < files.tar || fail "tar could not unpack the files: check that /run has free space"
    cd "$work"
    rm -rf $uploads
}

# Each wheel gets its own environment, which never changes once it is complete. So a running service keeps its files.
install_wheel() {
    [ -x "$environment/bin/shardraft" ] && [ ! -e "$environment.partial" ] && return
    echo "install the wheel into $environment"
    mkdir -p /opt/shardraft
    touch "$environment.partial"
    sync /opt/shardraft
    rm -rf "$environment"
    python3 -m venv "$environment" ||
        fail "python3 could not create an environment: on Debian and Ubuntu, install the package python3-venv"
    "$environment/bin/pip" install --quiet --disable-pip-version-check ./shardraft-*-*-*-*.whl ||
        fail "pip could not install the wheel: check that it fits this machine, and that pip reaches a package index"
    sync -f "$environment"
    rm "$environment.partial"
    sync /opt/shardraft
}

# Prints the path of the shardraft, or of the Python, that the installed unit runs.
unit_program() {
    [ ! -e "$unit" ] || sed -nE 's/%%/%/g; s/^ExecStart=("([^"]+)"|([^ ]+))( -m shardraft)? '"$role"' .*/\2\3/p' "$unit"
}

find_program() {
    for program in "$(unit_program)" /usr/local/bin/shardraft /opt/shardraft/bin/shardraft "$(command -v shardraft)"; do
        [ ! -x "$program" ] || return 0
    done
    fail "this machine has no shardraft: add --wheel"
}

# An earlier version would take over a machine without checking that its gateway keeps its rights.
refuse_takeover() {
    if [ -e "$1/adopted.env" ] && [ ! -e /etc/shardraft/installed.json ]; then
        fail "this is the machine's first rollout after shardraft deploy adopt: add --wheel"
    fi
}

replace_link() {
    mkdir -p "${2%/*}"
    ln -sfn "$1" "$2.partial"
    mv -fT "$2.partial" "$2"
}

# A unit may start through these links. So they change only after "deploy install" has accepted the new version.
link_command() {
    case $program in /opt/shardraft/*-????????/bin/shardraft) ;; *) return 0;; esac
    [ "$(unit_program)" = "$program" ] || [ ! -e /opt/shardraft/bin/shardraft -a ! -e "$unit" ] || return 0
    replace_link "$program" /opt/shardraft/bin/shardraft
    replace_link /opt/shardraft/bin/shardraft /usr/local/bin/shardraft
}

[ "$(id -u)" = 0 ] || fail "this machine has no sudo: install it, or log in as root"
take_lock
unpack
umask 022  # The service's user must be able to read the environment.
if [ "$environment" = - ]; then
    find_program
    refuse_takeover "$1"
else
    install_wheel
    program=$environment/bin/shardraft
fi
code=0
case ${program##*/} in
    python*) "$program" -P -m shardraft deploy install "$@" || code=$?;;
    *) "$program" deploy install "$@" || code=$?;;
esac
link_command
exit $code
