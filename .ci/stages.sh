# The stage runner of .ci/run and .ci/nightly. They declare stages with `stage`, and end with `run_stages "$@"`.
# shellcheck shell=bash

source "$(dirname "${BASH_SOURCE[0]}")/records.sh"

names=()
release=  # If a script sets this version, `--list` shows which of its stages are due.
declare -A commands areas groups preparations is_background

# stage NAME COMMAND... [-- PATH...]
# The paths are the stage's area, and `!PATH` excludes one. They only affect `--list`.
stage() {
    local name=$1 words=()
    shift
    while [ $# -gt 0 ] && [ "$1" != -- ]; do
        words+=("$1")
        shift
    done
    names+=("$name")
    commands[$name]=${words[*]}
    areas[$name]=${*:2}
}

# together PREPARATION NAME...
# Lets these stages run at the same time. PREPARATION first makes what they share, so that no two of them install it.
together() {
    local name
    for name in "${@:2}"; do
        groups[$name]=${*:2}
        preparations[$name]=$1
    done
}

# background PREPARATION NAME...
# Runs these stages in turn at the lowest priority, beside the stages that follow. PREPARATION is as for `together`.
background() {
    local name
    together "$@"
    for name in "${@:2}"; do is_background[$name]=1; done
}

list_stages() {
    local name
    for name in "${names[@]}"; do
        printf '%-14s %s\n' "$name" "${commands[$name]}"
    done
}

list_results() {
    local name due
    for name in "${names[@]}"; do
        due=
        if [ -n "$release" ]; then
            due=$(printf '%-21s' "$(why_due "$name" "$(digest_of "$name")")")
        fi
        printf '%-14s %s%-56s %s\n' "$name" "$due" "$(last_result "$name")" "${commands[$name]}"
    done
}

usage() {
    printf 'usage: %s [--list | STAGE...]\n' "$0"
    printf 'Runs the given stages, or all. --list shows the last result of each, from %s.\n\n' "$records"
    list_stages
}

# result_line NAME SECONDS RESULT
result_line() {
    printf '%-14s %s  %s\n' "$1" "$(as_minutes "$2")" "$3"
}

# Runs one stage, records it, and leaves its line for the summary in the directory $summary.
# run_stage NAME [NICENESS]
run_stage() {
    local name=$1 commit digest started result=passed
    commit=$(current_commit) digest=$(digest_of "$name")
    echo "==> $name: ${commands[$name]}"
    started=$SECONDS
    nice -n "${2:-0}" bash -c "${commands[$name]}" || result=FAILED
    record "$name" "$commit" "$result" $((SECONDS - started)) "$digest"
    result_line "$name" $((SECONDS - started)) "$result" >"$summary/$name"
    printf '<== %s\n\n' "$(<"$summary/$name")"
}

# Like run_stage, for a stage whose output mixes with that of others.
run_labeled() {
    run_stage "$@" 2>&1 | sed --unbuffered "s/^/$1 | /"
}

start_in_background() {
    local name
    for name; do touch "$summary/$name"; done  # So run_stages does not start them again.
    (
        trap - INT
        export PYTEST_TIMEOUT=3600  # A test may get almost no CPU time for minutes.
        for name; do run_labeled "$name" 19; done
    ) &
}

run_together() {
    local name
    # Without the preparation the stages would compete to make it, so they then run in turn and show their own errors.
    if [ $# = 1 ] || ! bash -c "${preparations[$1]}"; then
        for name; do run_stage "$name"; done
    elif [ -n "${is_background[$1]:-}" ]; then
        start_in_background "$@"
    else
        for name; do
            # A background job ignores Ctrl-C, unless it restores the signal.
            (trap - INT; run_labeled "$name") &
        done
        wait
    fi
}

# Prints the stage NAME and those of the SELECTED stages that may run beside it.
# companions_of NAME SELECTED...
companions_of() {
    local other
    for other in ${groups[$1]:-$1}; do
        if [[ " ${*:2} " = *" $other "* ]]; then echo "$other"; fi
    done
}

# A failed stage does not stop the others, so that one run shows every failure.
run_stages() {
    local name overall=passed
    case ${1:-} in
        --list) list_results; return ;;
        -h | --help) usage; return ;;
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
    summary=$(mktemp --directory)
    trap 'rm -rf "$summary"' EXIT
    trap 'exit 130' INT
    for name; do
        # shellcheck disable=SC2046
        [ -e "$summary/$name" ] || run_together $(companions_of "$name" "$@")
    done
    wait
    for name; do
        grep --no-messages . "$summary/$name" || result_line "$name" 0 FAILED  # Something killed the stage's shell.
        grep --quiet --no-messages 'passed$' "$summary/$name" || overall=FAILED
    done
    result_line total $SECONDS $overall
    [ $overall = passed ]
}
