# Takes a backup into the working directory, which then has at most $1 backups.
set -eu
# Pruning first makes room on a full volume. Repeated failures delete no further backups, because they add none.
find . -maxdepth 1 -name '????-??-??T??????Z.backup' | sort -r | tail -n "+$1" | xargs -r rm
find . -maxdepth 1 -name '*.backup.*.partial' -mtime +0 -delete
exec shardraft backup "$(date -u +%Y-%m-%dT%H%M%SZ).backup"
