"""The administrator password, the setup link that sets the first one, and the sign-ins.

Only hashes are stored. Each sign-in records which password it was made with, so replacing or
deleting the password's file ends all sign-ins in one step, even from another process.
"""

import hashlib
import hmac
import os
import secrets
import time
import unicodedata
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Lock
from typing import Self

from pydantic import BaseModel, ValidationError

from ....util.errors import ExpectedError
from ....util.files import read_file
from .files import remove_secret, write_secret

PASSWORD_MIN = 10  # characters
PASSWORD_MAX = 256
SETUP_LINK_S = 3600
SIGN_IN_S = 14 * 86400
SIGN_INS_MAX = 100  # beyond this, the oldest sign-in ends
SIGN_IN_PREFIX = "sign-in."  # other tokens contain no dot

# One of OWASP's equivalent scrypt settings, chosen for its low memory use of 32 MiB.
SCRYPT_COST = {"n": 1 << 15, "r": 8, "p": 3}
_SCRYPT_MEMORY_MAX = 1 << 28

_SCORE_MIN = 2  # on zxcvbn's scale: more than a million guesses
_RATED_MAX = 72  # characters; zxcvbn rejects longer passwords, because they take too long to rate
_OBVIOUS_WORDS = ("pyiscsi-target", "pyiscsi", "iscsi")

_PASSWORD_FILE = "password.json"
_SETUP_FILE = "setup-link.json"
_SIGN_INS_FILE = "sign-ins.json"


class PasswordHash(BaseModel, frozen=True):
    """A password as it is stored. `create` and `matches` take a fraction of a second of CPU."""

    n: int
    r: int
    p: int
    salt: str
    scrypt: str

    @classmethod
    def create(cls, password: str) -> Self:
        unfinished = cls(**SCRYPT_COST, salt=secrets.token_hex(), scrypt="")
        return unfinished.model_copy(update={"scrypt": unfinished._hash(password)})

    def matches(self, password: str) -> bool:
        return hmac.compare_digest(self._hash(password).encode(), self.scrypt.encode())

    def _hash(self, password: str) -> str:
        # Keyboards differ in how they compose accented letters.
        text = _encoded(unicodedata.normalize("NFKC", password))
        cost = {"n": self.n, "r": self.r, "p": self.p, "maxmem": _SCRYPT_MEMORY_MAX}
        return hashlib.scrypt(text, salt=self.salt.encode(), dklen=32, **cost).hex()

    def sign(self, text: str) -> str:
        """Return a signature that is valid for this password only, and reveals nothing about it."""
        return hmac.new(self.salt.encode(), _encoded(text), "sha256").hexdigest()

    def new_device_token(self) -> str:
        """Return a token that proves that a browser has signed in before. It grants no access."""
        name = secrets.token_hex(8)
        return f"{name}.{self.sign(f'device {name}')}"

    def is_known_device(self, token: str) -> bool:
        name, _, signature = token.partition(".")
        return hmac.compare_digest(_encoded(signature), self.sign(f"device {name}").encode())


class _SetupLink(BaseModel):
    sha256: str
    expires_at_s: float


class _SignIns(BaseModel):
    expiry_by_hash: dict[str, float] = {}  # the oldest first


@dataclass(frozen=True, slots=True)
class SignIn:
    """A new sign-in. Its token cannot be recovered later."""

    token: str
    expires_at_s: float


class PasswordStore:
    """The files of the password, the setup link and the sign-ins. Methods raise OSError."""

    def __init__(self, directory: Path) -> None:
        self._password = directory / _PASSWORD_FILE
        self._setup = directory / _SETUP_FILE
        self._sign_ins = directory / _SIGN_INS_FILE
        self._unsaved: _SignIns | None = None  # used instead of the file if writing it failed
        self._lock = Lock()  # Windows cannot replace a file that another thread is reading

    # The password

    def has_password(self) -> bool:
        """Return whether there is a password file.

        A damaged file counts too, so that it does not allow a new first password to be set.
        """
        return os.path.lexists(self._password)

    def password(self) -> PasswordHash | None:
        """Return the stored password, or None if it is missing or damaged."""
        with self._lock:
            return _read(self._password, PasswordHash)

    def change_password(self, old: PasswordHash, new: PasswordHash) -> bool:
        """Replace the password and end all sign-ins. Return False if it is no longer `old`."""
        with self._lock:
            if _read(self._password, PasswordHash) != old:
                return False
            _write(self._password, new)
            return True

    def remove_password(self) -> bool:
        """Remove the password and end all sign-ins. Return whether there was one."""
        self.revoke_setup_link()
        return remove_secret(self._password)

    # The setup link

    def new_setup_link(self, url: str) -> str:
        """Return a link that sets the first password. It replaces the previous link."""
        token = secrets.token_urlsafe()
        link = _SetupLink(sha256=_sha256(token), expires_at_s=time.time() + SETUP_LINK_S)
        _write(self._setup, link)
        return f"{url}#setup={token}"  # browsers do not send the fragment, so proxies log nothing

    def revoke_setup_link(self) -> None:
        remove_secret(self._setup)

    def is_setup_token(self, token: str) -> bool:
        """Return whether the token is from the current link, which is unused and not expired."""
        link = _read(self._setup, _SetupLink)
        return (
            link is not None
            and hmac.compare_digest(link.sha256.encode(), _sha256(token).encode())
            and time.time() < link.expires_at_s
            and not self.has_password()
        )

    def set_first_password(self, token: str, new: PasswordHash) -> bool:
        """Use up the setup link to set the password. Return False if the token is not valid."""
        with self._lock:
            if not self.is_setup_token(token):
                return False
            # Write the password first, so that the link stays valid if the disk is full.
            _write(self._password, new)
            self.revoke_setup_link()
            return True

    # Sign-ins

    def sign_in(self, password: PasswordHash) -> SignIn:
        """Create a sign-in, which is valid for as long as `password` is the current one."""
        new = SignIn(SIGN_IN_PREFIX + secrets.token_urlsafe(), time.time() + SIGN_IN_S)
        with self._lock:
            entries = [*self._unexpired().items(), (password.sign(new.token), new.expires_at_s)]
            self._save(dict(entries[-SIGN_INS_MAX:]))
        return new

    def is_signed_in(self, token: str) -> bool:
        with self._lock:
            password = _read(self._password, PasswordHash)
            return password is not None and password.sign(token) in self._unexpired()

    def sign_out(self, token: str) -> None:
        with self._lock:
            password, entries = _read(self._password, PasswordHash), self._unexpired()
            if password is not None and entries.pop(password.sign(token), None) is not None:
                self._save(entries)
                if self._unsaved is not None:
                    # The file could not be updated. Delete it, so that a restart does not revive
                    # the sign-in.
                    remove_secret(self._sign_ins)

    def sign_out_everywhere(self) -> None:
        with self._lock:
            self._unsaved = _SignIns()
            remove_secret(self._sign_ins)

    def _save(self, expiry_by_hash: dict[str, float]) -> None:
        """Save the sign-ins, or keep them in memory if that fails.

        The administrator must be able to sign in while the disk is full.
        """
        self._unsaved = _SignIns(expiry_by_hash=expiry_by_hash)
        with suppress(OSError):
            _write(self._sign_ins, self._unsaved)
            self._unsaved = None

    def _unexpired(self) -> dict[str, float]:
        stored = self._unsaved or _read(self._sign_ins, _SignIns) or _SignIns()
        now_s = time.time()
        return {key: end_s for key, end_s in stored.expiry_by_hash.items() if now_s < end_s}


def require_acceptable(password: str) -> None:
    """Raise ExpectedError if a new password is too short, too long or easy to guess. Blocking."""
    from zxcvbn import zxcvbn  # its word lists take time and memory

    if not PASSWORD_MIN <= len(password) <= PASSWORD_MAX:
        raise ExpectedError(f"the password must have {PASSWORD_MIN} to {PASSWORD_MAX} characters")
    if zxcvbn(password[:_RATED_MAX], _OBVIOUS_WORDS)["score"] < _SCORE_MIN:
        raise ExpectedError(
            "this password is too common or too easy to guess; use several unrelated words, or a"
            " generated password"
        )


def _read[M: BaseModel](path: Path, model: type[M]) -> M | None:
    try:
        return model.model_validate_json(read_file(path))
    except FileNotFoundError, ValidationError:
        return None


def _write(path: Path, value: BaseModel) -> None:
    write_secret(path, value.model_dump_json().encode())


def _sha256(token: str) -> str:
    return hashlib.sha256(_encoded(token)).hexdigest()


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogatepass")  # JSON can contain unpaired surrogates
