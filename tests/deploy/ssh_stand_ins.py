"""Stand-ins for ``ssh``, ``scp`` and ``sudo``, with which the commands of the manual reach containers."""

SSH = """#!/bin/sh
[ "$1" != -t ] || shift
target=$(dirname "$0")/addresses/$1
[ -e "$target" ] || { echo "ssh: connect to host $1: No route to host" >&2; exit 255; }
shift
exec nsenter --target "$(cat "$target")" --mount --pid --net --uts --ipc --cgroup \\
    env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin LANG=C.UTF-8 sh -c "cd /root; umask 077; $*"
"""
# Like scp, this loses the files' times and owners.
SCP = """#!/bin/bash
set -e -o pipefail
[[ $1 != -* ]] || shift
if [[ $1 == *:* ]]; then
    ssh "${1%%:*}" "cd $(dirname "${1#*:}") && tar -c $(basename "${1#*:}")" | tar -xm --no-same-owner -C "$2"
else
    [[ ${!#} =~ ^\\[(.*)\\]:(.*)$ ]]
    for path in "${@:1:$#-1}"; do
        tar -c -C "$(dirname "$path")" "$(basename "$path")" |
            ssh "${BASH_REMATCH[1]}" "tar -xm --no-same-owner -C ${BASH_REMATCH[2]}"
    done
fi
"""
SUDO = """#!/bin/sh
exec "$@"
"""


def write_program(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)
