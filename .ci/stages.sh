# The stage runner of .ci/run and .ci/nightly. They declare stages with `stage`, and end with `run_stages "$@"`.
# shellcheck shell=bash

names=()
declare -A commands

# stage NAME COMMAND...
stage() {
    names+=("$1")
    commands[$1]=${*:2}
}

list_stages() {
    for name in "${names[@]}"; do
        printf '%-14s %s\n' "$name" "${commands[$name]}"
    done
}

# result_line NAME SECONDS RESULT
result_line() {
    printf '%-14s %3d:%02d  %s\n' "$1" $(($2 / 60)) $(($2 % 60)) "$3"
}

# A failed stage does not stop the others, so that one run shows every failure.
run_stages() {
    local name started result results=() overall=passed
    case ${1:-} in
        --list) list_stages; return ;;
        -h | --help) printf 'usage: %s [--list | STAGE...]\nRuns the given stages, or all:\n\n' "$0"; list_stages; return ;;
        "") set -- "${names[@]}" ;;
    esac
    for name; do
        if [ -z "${commands[$name]:-}" ]; then
            echo "error: there is no stage '$name'; the stages are: ${names[*]}" >&2
            return 2
        fi
    done
    # The upgrade tests run earlier commits.
    if [ "$(git rev-parse --is-shallow-repository 2>/dev/null)" = true ]; then
        git fetch --quiet --unshallow
    fi
    trap 'exit 130' INT
    for name; do
        echo "==> $name: ${commands[$name]}"
        started=$SECONDS result=passed
        bash -c "${commands[$name]}" || result=FAILED overall=FAILED
        results+=("$(result_line "$name" $((SECONDS - started)) $result)")
        printf '<== %s\n\n' "${results[-1]}"
    done
    printf '%s\n' "${results[@]}"
    result_line total $SECONDS $overall
    [ $overall = passed ]
}
