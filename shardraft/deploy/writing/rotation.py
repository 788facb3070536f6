"""Replaces a deployment's CA in three steps, each of which is installed everywhere before the next.

1. ``start``: every directory also trusts a new CA, and keeps its certificates.
2. ``switch``: every directory gets certificates from the new CA.
3. ``finish``: the former CA and its revocation list leave every directory.

The new CA signs from the first step on. Each step can be repeated after an interruption.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from shardraft.deploy.description import Description
from shardraft.deploy.files import PRIVATE, write_file
from shardraft.deploy.revocation_lists import encode_lists, serials_of
from shardraft.errors import Conflict, Unavailable
from shardraft.requests.admin import StatusReply
from shardraft.tls.authority import CA_KEY, Authority
from shardraft.tls.credentials import CERTIFICATE, TRUSTED
from shardraft.tls.crl_format import decode_lists
from shardraft.tls.revocation import REVOKED
from shardraft_router.blocking import open_router

START: Final = "start"
SWITCH: Final = "switch"
FINISH: Final = "finish"
STEPS: Final = (START, SWITCH, FINISH)


class Rotation:
    """The rotation of the CA in ``folder``, if there is one."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._state = folder / ".rotation"
        """Has an empty file for each completed step or a begun ``finish``, and the directories of the two CAs."""
        self._former, self._next = self._state / "former", self._state / "next"
        self._finished = folder / ".rotation.finished"
        """The state of the last rotation, without the former CA. It shows that ``finish`` may be repeated."""

    @property
    def step(self) -> str:
        """The last completed step, or "" if no rotation is in progress."""
        return next((step for step in (SWITCH, START) if (self._state / step).exists()), "")

    @property
    def keys(self) -> list[Path]:
        return [path for path in (self._folder / CA_KEY, self._former / CA_KEY) if path.exists()]

    @property
    def can_revoke(self) -> bool:
        """False if the former CA is still trusted and its key is lost."""
        return not self.step or (self._former / CA_KEY).exists()

    def check(self, step: str, description: Description, timeout_seconds: float, *, force: bool) -> None:
        """Raise unless an update with ``step``, or with none, may follow.

        Unless ``force`` is set, every machine must have the previous step.
        """
        if self._state.exists() and not self.step and step != START:
            raise Conflict("the start of the CA's rotation was interrupted: run the update with --rotate-ca start")
        is_finishing = (self._state / FINISH).exists()
        if is_finishing and step != FINISH:
            raise Conflict("the end of the CA's rotation was interrupted: run the update with --rotate-ca finish")
        has_finished = not self.step and self._finished.exists()
        if not step or is_finishing or (step == FINISH and has_finished):
            return
        allowed = {"": (START,), START: (START, SWITCH), SWITCH: (SWITCH, FINISH)}[self.step]
        if step not in allowed:
            state = f"the last step of the CA's rotation was {self.step}" if self.step else "no rotation is in progress"
            raise Conflict(f"{state}, so the next step is --rotate-ca {allowed[-1]}")
        if step not in (START, self.step) and not force:
            self._check_installed(description, timeout_seconds)

    def advance(self, step: str, days: int) -> None:
        """Perform a step that ``check`` has allowed. A new CA is valid for ``days``."""
        if step == FINISH:
            if self.step:
                self._finish()
        elif step != self.step:
            if step == START:
                self._start(days)
            write_file(self._state / step, b"")
            shutil.rmtree(self._next, ignore_errors=True)

    def start_without_key(self, trusted: Sequence[x509.Certificate], former: Sequence[x509.Certificate]) -> None:
        """Let the CA in the folder, which is new, replace the ``former`` CAs among ``trusted``."""
        write_file(self._former / TRUSTED, _encoded(former))
        self._trust([*trusted, *_certificates_in(self._folder)])
        write_file(self._state / START, b"")

    def share_revocations(self) -> None:
        """Let the former CA revoke what the new one has revoked, because a list applies only to its own CA."""
        if not self.step:
            return
        issuers = {each.subject for each in _certificates_in(self._former)}
        lists = self._lists()
        others = [crl for crl in lists if crl.issuer not in issuers]
        if self.can_revoke and lists:
            if own := [crl for crl in lists if crl.issuer in issuers]:
                write_file(self._former / REVOKED, encode_lists(own))
            signer = Authority(self._folder).certificate.subject
            serials = {serial for crl in others if crl.issuer == signer for serial in serials_of(crl)}
            if own or serials:
                latest = Authority(self._former).revoke(serials).read_bytes()
                write_file(self._folder / REVOKED, encode_lists(others) + latest)
        self._update_holders()

    def _start(self, days: int) -> None:
        current = Authority(self._folder)
        if not (self._former / CA_KEY).exists():
            write_file(self._former / TRUSTED, _encoded([current.certificate]))
            write_file(self._former / CA_KEY, (self._folder / CA_KEY).read_bytes(), PRIVATE)
        if not (self._next / TRUSTED).exists():
            shutil.rmtree(self._next, ignore_errors=True)
            Authority.create(self._next, current.cluster, days)
        self._trust([*_certificates_in(self._folder), *_certificates_in(self._next)])
        write_file(self._folder / CA_KEY, (self._next / CA_KEY).read_bytes(), PRIVATE)

    def _finish(self) -> None:
        # Any other update of a half-finished rotation could write a list for a CA that is no longer trusted.
        write_file(self._state / FINISH, b"")
        former = {each.subject for each in _certificates_in(self._former)}
        if self._lists():
            # The new CA gets a list even if it is empty. So copying a directory over its predecessor replaces the
            # former CA's list, with which a program would not start.
            Authority(self._folder).revoke([])
            write_file(self._folder / REVOKED, encode_lists(crl for crl in self._lists() if crl.issuer not in former))
        self._trust([each for each in _certificates_in(self._folder) if each.subject not in former])
        self._update_holders()
        (self._former / CA_KEY).unlink(missing_ok=True)
        shutil.rmtree(self._finished, ignore_errors=True)
        self._state.rename(self._finished)
        shutil.rmtree(self._finished / self._former.name)

    def _trust(self, authorities: Sequence[x509.Certificate]) -> None:
        write_file(self._folder / TRUSTED, _encoded(list(dict.fromkeys(authorities))))

    def _lists(self) -> list[x509.CertificateRevocationList]:
        path = self._folder / REVOKED
        return decode_lists(path.read_bytes()) if path.exists() else []

    def _update_holders(self) -> None:
        """Copy the CAs and their lists into the subdirectories, which the CA updates only for its own certificates."""
        for holder in (path.parent for path in self._folder.glob(f"[!.]*/{CERTIFICATE}")):
            for name in (TRUSTED, REVOKED):
                if (self._folder / name).exists():
                    write_file(holder / name, (self._folder / name).read_bytes())

    def _check_installed(self, description: Description, timeout_seconds: float) -> None:
        """Connect to every machine as a client would after the next step. Raises ``Unavailable`` if one refuses."""
        with tempfile.TemporaryDirectory(dir=self._state) as temporary:
            folder = Path(temporary)
            write_file(folder / CA_KEY, (self._folder / CA_KEY).read_bytes(), PRIVATE)
            signer = Authority(self._folder).certificate
            write_file(folder / TRUSTED, _encoded(_certificates_in(self._folder) if self.step == START else [signer]))
            certificates = Authority(folder).issue("rotation-check", "read", days=1)
            endpoints = [str(machine.endpoint) for machine in description.machines]
            with open_router(endpoints, certificates=certificates, timeout_seconds=timeout_seconds) as router:
                for machine in description.machines:
                    reply = router.status_of(str(machine.endpoint))
                    if not isinstance(reply, StatusReply):
                        raise Unavailable(
                            f"{machine.address} could not confirm that it has the step {self.step} ({reply.error}): "
                            "install its directory first; --force skips this check"
                        )


def _certificates_in(folder: Path) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates((folder / TRUSTED).read_bytes())


def _encoded(certificates: Sequence[x509.Certificate]) -> bytes:
    return b"".join(each.public_bytes(Encoding.PEM) for each in certificates)
