#!/usr/bin/env bash
# prepare.sh windows|arm64|macos DIRECTORY PYTHON: downloads what the imitation of a platform needs into DIRECTORY.
# For Windows and ARM64, DIRECTORY/python then runs that platform's interpreter. PYTHON must have pip.
set -euo pipefail
platform=$1 directory=$(realpath -m "$2") python=$3
cd "$(dirname "$0")/../../.."

mapfile -t dependencies < <("$python" -c \
    'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["dependencies"], sep="\n")')
pip_install=("$python" -m pip install --quiet --no-compile)

windows() {
    local site=$directory/cpython/Lib/site-packages
    local wheels=(--only-binary :all: --platform win_amd64 --python-version 3.12 --target "$site")
    CONDA_OVERRIDE_WIN=10 micromamba create --quiet --yes --root-prefix "$directory/mamba" --prefix "$directory/cpython" \
        --platform win-64 --override-channels --channel conda-forge python=3.12
    rm -rf "$directory/mamba" "$directory/cpython/lib" # Wine would confuse lib with Lib.
    # pip evaluates markers for Linux, so it would omit cffi and colorama.
    "${pip_install[@]}" "${wheels[@]}" --constraint constraints.txt "${dependencies[@]}" cffi colorama hatchling pip pytest

    # The next four steps work around gaps of Wine 8. None of them changes shardraft.
    # A later cryptography needs bcryptprimitives.dll.
    rm -r "$site"/cryptography*
    "${pip_install[@]}" "${wheels[@]}" --no-deps cryptography==42.0.5
    echo 'import sys, _winapi; sys.modules["_wmi"] = None; vars(_winapi).pop("CopyFile2", None)' >"$site/wine.pth"
    sed -i 's/which=WSAIoctls.SIO_BSP_HANDLE_SELECT/which=WSAIoctls.SIO_BASE_HANDLE/' "$site/trio/_core/_io_windows.py"
    # Cap'n Proto aborts if it cannot get a file's compressed size, so make it import a call that always succeeds.
    LC_ALL=C sed -i 's/GetFileInformationByHandleEx/GetCurrentProcessId\x00HandleEx/' "$site"/capnp/lib/capnp*.pyd

    export WINEPREFIX=$directory/wine WINEDEBUG=-all WINEDLLOVERRIDES='mscoree,mshtml,winemenubuilder.exe=' LC_ALL=C.UTF-8
    wine winecfg -v win10 </dev/null
    wineserver --wait
    write_launcher "$(declare -p WINEPREFIX WINEDEBUG WINEDLLOVERRIDES LC_ALL)" \
        "exec wine ${directory@Q}/cpython/python.exe \"\$@\""
}

# apt gets its own state, so the machine gains neither an architecture nor a binfmt handler.
arm64() {
    local root=$directory/root state=$directory/apt
    local apt=(apt-get -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o Dir::Cache="$state"
        -o Dir::State::Lists="$state/lists" -o Dir::State::status="$state/status")
    mkdir -p "$state"/{lists,archives}/partial
    touch "$state/status"
    "${apt[@]}" update
    "${apt[@]}" install --download-only --no-install-recommends python3.11 libpython3.11-dev libstdc++6
    for package in "$state"/archives/*.deb; do dpkg-deb --extract "$package" "$root"; done
    rm -r "$state"
    "${pip_install[@]}" --only-binary :all: --platform manylinux_2_28_aarch64 --platform manylinux2014_aarch64 \
        --python-version 3.11 --target "$root/usr/lib/python3/dist-packages" --constraint constraints.txt \
        "${dependencies[@]}" hypothesis pytest pytest-timeout pytest-trio
    # Python 3.11 writes the same bytecode much faster without emulation.
    "$python" -m compileall -qq "$root"/usr/lib/python3{,.11} || true
    # With -0, sys.executable is the launcher, so child processes are emulated too. This CPU has no pointer
    # authentication, which is slow to emulate.
    write_launcher "export PYTHONHOME=${root@Q}/usr" \
        "exec qemu-aarch64 -cpu cortex-a72 -L ${root@Q} -0 \"\$0\" ${root@Q}/usr/bin/python3.11 \"\$@\""
}

# On macOS, LMDB locks with named semaphores.
macos() {
    CFLAGS="-O0 -DMDB_USE_POSIX_SEM=1" "${pip_install[@]}" --no-cache-dir --no-deps --no-binary lmdb \
        --target "$directory" --constraint constraints.txt lmdb
}

write_launcher() {
    printf '%s\n' '#!/bin/bash' "$@" >"$directory/python"
    chmod +x "$directory/python"
}

inputs=$({ declare -f "$platform"; echo "$directory"; "$python" --version; cat constraints.txt; } | sha256sum)
if [ "$(cat "$directory/inputs" 2>/dev/null)" != "$inputs" ]; then
    # Only a directory that this script has created is deleted.
    [ ! -e "$directory/inputs" ] || rm -r "$directory"
    mkdir -p "$(dirname "$directory")"
    mkdir "$directory"
    touch "$directory/inputs"
    "$platform"
    echo "$inputs" >"$directory/inputs"
fi
