"""The guarantee. It uses only the order of each key's versions, and never an index, a lock point or a cut.

``rows`` always has the version of each requested key.
"""


class Fault(Exception):
    """A program saw something that the guarantee excludes."""


def check_whole(writers, rows):
    reflected = {write for key, version in rows.items() for write in writers[key][:version] if write.is_covered}
    if any(rows[key] <= write.after[key] for write in reflected for key in write.writes if key in rows):
        raise Fault("torn")
    if any(rows[key] < write.after[key] for write in reflected for key in write.reads if key in rows):
        raise Fault("lacks a cause")


def acknowledged_versions(writers, keys):
    return {
        key: max((version for version, write in enumerate(writers[key], 1) if write.is_acknowledged), default=0)
        for key in keys
    }


def check_fresh(rows, lowest_versions):
    if any(rows[key] < version for key, version in lowest_versions.items()):
        raise Fault("too old")


def check_next(rows, key, version):
    if version <= rows[key]:
        raise Fault("repeats a change")
    if version > rows[key] + 1:
        raise Fault("skips a change")


def is_complete(writers, rows):
    return all(version == len(writers[key]) for key, version in rows.items())
