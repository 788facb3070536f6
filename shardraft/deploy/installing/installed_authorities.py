"""Tracks the CAs that a machine trusts, so that an old copy of the deployment cannot bring back a retired one."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from shardraft.deploy.files import write_file
from shardraft.deploy.installing.installed_files import RETIRED_AUTHORITIES, Step
from shardraft.errors import Conflict
from shardraft.tls.credentials import TRUSTED


class AuthorityChange:
    """Compares the CAs that ``holders`` trust in ``files`` with those that they trust in ``config_dir``."""

    def __init__(self, files: Mapping[Path, bytes], config_dir: Path, holders: Iterable[Path]) -> None:
        names = [holder / TRUSTED for holder in holders]
        offered = [each for name in names for each in x509.load_pem_x509_certificates(files[name])]
        held = [each for name in names for each in _read_usable(config_dir / name)]
        self._added, self._removed = without_authorities(offered, held), without_authorities(held, offered)
        self._record = config_dir / RETIRED_AUTHORITIES
        self._retired = _read_usable(self._record)

    def check_none_returns(self, directory: Path) -> None:
        """Raise ``Conflict`` if ``directory`` adds a CA that this machine has retired."""
        unseen = without_authorities(self._added, self._retired)
        if returning := without_authorities(self._added, unseen):
            raise Conflict(
                f"{directory} trusts the CA {_name_of(returning[0])}, which this machine has retired, perhaps because "
                "its key has leaked: install the copy of the deployment that was installed last. "
                "If that copy is lost, replace it with shardraft deploy rebuild. "
                f"Only if that CA must be trusted again, delete {self._record}, and add --force"
            )

    def steps(self, *, is_descendant: bool) -> Iterator[Step]:
        """Yield the steps that precede the new files, so that an interruption forgets no retired CA."""
        for each in self._added:
            yield Step(f"add the CA {_name_of(each)}")
        for each in self._removed:
            yield Step(f"remove the CA {_name_of(each)}")
        if self._removed and not is_descendant:
            yield Step("warning: machines and clients with certificates of a removed CA are cut off from this machine")
        if new := without_authorities(self._removed, self._retired):
            data = b"".join(each.public_bytes(Encoding.PEM) for each in (*self._retired, *new))
            yield Step(f"write {self._record}", partial(write_file, self._record, data))


def _read_usable(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a file. A missing or damaged one has none, so that an install can repair it."""
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except (FileNotFoundError, ValueError):
        return []


def without_authorities(authorities: list[x509.Certificate], others: list[x509.Certificate]) -> list[x509.Certificate]:
    """Return each CA once, unless it is among ``others``. The key identifies a CA, because a renewal keeps it."""
    keys = [each.public_key() for each in others]
    return [each for each in dict.fromkeys(authorities) if each.public_key() not in keys]


def _name_of(authority: x509.Certificate) -> str:
    return f'"{authority.subject.rfc4514_string()}"'
