# The records of the stages that have run. stages.sh is the only user.
# All clones of a user share one file, so that a run in a clean clone counts for the working copy too.
# A line has these fields, separated by tabs: script, stage, time, commit, result, seconds, digest.
# shellcheck shell=bash disable=SC2154

records=${CI_RECORDS:-${XDG_STATE_HOME:-~/.local/state}/shardraft/ci-stages.tsv}
script=$(basename "$0")

# With one of these variables, a stage may do only a part of its work.
narrowing=(BUGS ENDS MINUTES PLAIN PYTEST_ADDOPTS ROUNDS ROUTERS STATE_MIB SYSTEM TESTS)

as_minutes() {
    printf '%3d:%02d' $(($1 / 60)) $(($1 % 60))
}

current_commit() {
    git describe --always --abbrev=8 --dirty --exclude '*' 2>/dev/null || echo unknown
}

# Prints the release, and a hash of the files in a stage's area. Commits would not do: a rebase changes them all.
digest_of() {
    local path included=() pruned=(-name __pycache__)
    for path in ${areas[$1]}; do
        case $path in
            !*) pruned+=(-o -path "${path#!}") ;;
            *) included+=("$path") ;;
        esac
    done
    printf '%s:' "$release"
    [ ${#included[@]} != 0 ] || return 0
    { find "${included[@]}" \( "${pruned[@]}" \) -prune -o -type f -print0 || true; } |
        LC_ALL=C sort --zero-terminated --unique | xargs --null --no-run-if-empty sha256sum | sha256sum | cut -c -16
}

# record NAME COMMIT RESULT SECONDS DIGEST
record() {
    local result=$3 variable
    for variable in "${narrowing[@]}"; do
        if [ "$result" = passed ] && [ -n "${!variable:-}" ]; then result=partial; fi
    done
    {
        mkdir -p "$(dirname "$records")" &&
            printf '%s\t%s\t%s\t%s\t%s\t%s\t%s\n' "$script" "$1" "$(date -u +%FT%RZ)" "$2" "$result" "$4" "$5" >>"$records"
    } || echo "warning: cannot record the result in $records; set CI_RECORDS to another file" >&2
}

# Prints the complete lines of one stage, oldest first.
records_of() {
    [ ! -r "$records" ] ||
        awk -F '\t' -v script="$script" -v name="$1" 'NF == 7 && $1 == script && $2 == name && $6 ~ /^[0-9]+$/' "$records"
}

last_result() {
    local time commit result seconds
    if IFS=$'\t' read -r _ _ time commit result seconds _ < <(records_of "$1" | tail -1); then
        printf '%-7s %s  %s  %s' "$result" "$(as_minutes "$seconds")" "$time" "$commit"
    else
        echo "never run"
    fi
}

# A stage is current if it has passed in full with today's release and area, and has not failed with them since.
# why_due NAME DIGEST
why_due() {
    records_of "$1" | awk -F '\t' -v digest="$2" -v release="$release:" '
        $5 == "passed" && index($7, release) == 1 { has_passed = 1 }
        $5 != "partial" && $7 "" == digest { result = $5 }
        END {
            if (result == "passed") print "current"
            else if (result) print "due: failed"
            else print has_passed ? "due: area changed" : "due: this release"
        }'
}
