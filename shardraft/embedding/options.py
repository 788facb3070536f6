"""The options of an embedded host: how they are stored, compared and passed to the host process."""

from __future__ import annotations

import json
import re
from typing import Any, Final, TypeAlias

import attrs

from shardraft.embedding.directory import Directory
from shardraft.errors import InvalidArgument
from shardraft.platform.durable import replace_file
from shardraft.storage.directory import DataDirectory

Options: TypeAlias = dict[str, Any]
"""The arguments of ``open_host`` or ``open_local`` as JSON values, and ``kind``: "local", "voter" or "learner"."""

FORMAT_VERSION: Final = 1
_PERMANENT: Final[tuple[str, ...]] = ("kind", "id", "shards", "partitioning", "cluster")
_FLAGS: Final = {"peers": "--peer", "parents": "--parent", "path": "--data-dir"}
_KINDS: Final = {"local": "open_local", "voter": "open_host as a voter", "learner": "open_host as a learner"}


@attrs.define
class StoredOptions:
    """The contents of ``options.json``."""

    endpoint: str = ""
    current: Options = attrs.field(factory=dict)
    """The options of the latest start, successful or not."""
    permanent: Options = attrs.field(factory=dict)
    """The options that cannot change.

    They are stored only after a successful start, so that wrong values can be fixed.
    """

    @classmethod
    def read(cls, directory: Directory) -> StoredOptions:
        try:
            fields = json.loads(directory.options.read_bytes())
            if fields["format"] == FORMAT_VERSION:
                return cls(str(fields["endpoint"]), dict(fields["current"]), dict(fields["permanent"]))
        except FileNotFoundError:
            return cls()
        except (ValueError, KeyError, TypeError):
            raise InvalidArgument(
                f"{directory.options} is damaged: delete it and open the directory with its original options"
            ) from None
        raise InvalidArgument(f"{directory.options} has the unknown format {fields['format']!r}: upgrade shardraft")

    def write(self, directory: Directory) -> None:
        fields = {"format": FORMAT_VERSION, **attrs.asdict(self)}
        replace_file(directory.options, json.dumps(fields, indent=2).encode())

    def confirm(self, directory: Directory) -> None:
        """Record that the host has started with the current options."""
        permanent = {name: self.current[name] for name in _PERMANENT if name in self.current}
        if permanent != self.permanent:
            self.permanent = permanent
            self.write(directory)

    def check(self, directory: Directory, wanted: Options, *, is_in_use: bool) -> None:
        """Raise ``InvalidArgument`` if the directory cannot be opened with ``wanted``."""
        data = DataDirectory(directory.data)
        permanent = self.permanent if data.identity.exists() else {}
        # A host that was restored from a backup ignores the permanent options other than ``kind`` and ``id``, so their
        # stored values may be wrong.
        if data.restored.exists():
            permanent = {name: value for name, value in permanent.items() if name in ("kind", "id")}
        if difference := _difference(permanent, wanted, [name for name in permanent if name in wanted]):
            raise InvalidArgument(
                f"{directory.path} was created with {difference}: use the original options or another directory"
            )
        # Each release of an application may have its own ``config``, and releases overlap during a reload.
        names = [name for name in wanted | self.current if name != "config"]
        if is_in_use and (difference := _difference(self.current, wanted, names)):
            raise InvalidArgument(
                f"{directory.path} is already open with {difference}: use the same options, or first close it in "
                "every process"
            )


def _difference(stored: Options, wanted: Options, names: list[str]) -> str:
    if stored.get("kind", wanted["kind"]) != wanted["kind"]:
        return f"{_KINDS.get(stored['kind'])}, not {_KINDS[wanted['kind']]}"
    changed = [name for name in names if stored.get(name) != wanted.get(name)]
    return "; ".join(f"{name}={stored.get(name)!r}, not {name}={wanted.get(name)!r}" for name in changed)


def command_line(directory: Directory, options: Options, endpoint: str) -> list[str]:
    """Return the arguments for the host process: the kind of host, followed by its flags."""
    options = options | {"path": directory.data}
    kind = options.pop("kind")
    if kind == "local":
        # The cluster token can be a constant, because each store's private CA and founding id already keep stores
        # apart. A constant cannot be lost.
        options |= {"id": 1, "listen": endpoint, "peers": [f"1={endpoint}"], "cluster": "shardraft-local"}
        options["certificates"] = directory.certificates / "host"
    words = [kind]
    for name, value in options.items():
        flag = _FLAGS.get(name, "--" + name.replace("_", "-"))
        if value is True:
            words.append(flag)
        elif value is not None and value is not False:
            words += [f"{flag}={each}" for each in (value if isinstance(value, list) else [value])]
    return words


def with_argument_names(message: str) -> str:
    """Rewrite a host's error to name Python arguments instead of flags, except inside a command that it recommends."""
    names = {flag: name for name, flag in _FLAGS.items()}
    message = re.sub(r" \(see shardraft \w+ --help\)", "", message)
    return re.sub(
        r"(?<![^ '(])(?:shardraft [a-z]+ [^,;]*|--([a-z][a-z-]+))",
        lambda match: names.get(match[0], match[1].replace("-", "_")) if match[1] else match[0],
        message,
    )
