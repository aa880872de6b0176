"""The routes that set the administrator password, sign in and sign out."""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from typing import TypedDict

from fastapi import APIRouter, HTTPException, Request
from pydantic import BaseModel, SecretStr

from ..admin.actions.context import ActionContext
from ..admin.control.applied_config import running_config
from ..admin.handlers.connect_commands import suggested_chap
from ..admin.hosting.web_secrets.password import PasswordHash, PasswordStore, require_acceptable
from ..config.model import ChapConfig
from ..config.values import read_secret
from ..log import iso_time, log_event
from ..server.local_addresses import in_container
from ..util.errors import ExpectedError
from ..util.os_errors import reason
from .access import ACCOUNT, SIGN_IN, Role, bearer_token
from .actions.previews import read_in_thread
from .client import client_address, is_secure
from .throttle import DELAY_MAX_S, Throttle, TooManyAttempts

_INSECURE = "passwords are accepted only over HTTPS or on the server itself"
_INVALID_LINK = (
    "this setup link has expired, has been used or has been replaced;"
    " `pyiscsi-target web --setup` prints a new one"
)

_log = logging.getLogger(__name__)


class SignInState(TypedDict):
    """How this client can sign in.

    `role` is what its credentials permit: `anonymous`, `reader`, `admin` or `signed_in`.
    """

    has_password: bool
    is_secure: bool
    is_signed_in: bool
    role: str
    in_container: bool


class SignInRequest(BaseModel):
    """The administrator password.

    With `setup`, the token of a setup link, it becomes the first password. `device` is the value
    from an earlier sign-in, which keeps other clients' failed attempts from delaying this one.
    """

    password: SecretStr
    setup: SecretStr | None = None
    device: str = ""


class PasswordChange(BaseModel):
    """The current and the new administrator password."""

    password: SecretStr
    new_password: SecretStr
    device: str = ""


class SignInReport(TypedDict):
    """A new sign-in. Send `token` in the Authorization header, like the admin token."""

    token: str
    expires: str
    device: str


class SecretRequest(BaseModel):
    """The full name of a target, and the administrator password."""

    target: str
    password: SecretStr
    device: str = ""


class SecretReport(TypedDict):
    """The CHAP credentials that a target's connection commands use, and all of its `secrets`."""

    user: str
    secret: str
    secrets: list[dict[str, str | None]]


class _Account:
    """Checks and changes the password. Methods raise HTTPException."""

    def __init__(self, store: PasswordStore) -> None:
        self._store = store
        self._throttle = Throttle()
        # One thread bounds the memory of scrypt, even if requests are cancelled.
        self._hasher = ThreadPoolExecutor(1, "scrypt")

    async def verify(self, request: Request, password: SecretStr, device: str) -> PasswordHash:
        """Return the stored password if the given one matches it."""
        stored = await _stored(self._store.password)
        if stored is None:
            why = (
                "no password is set; `pyiscsi-target web --reset-password` prints a link to set it"
            )
            raise HTTPException(HTTPStatus.FORBIDDEN, why)
        address = client_address(request.scope)
        known = device if stored.is_known_device(device) else None
        try:
            async with self._throttle.attempt(address, known) as source:
                if await request.is_disconnected():  # abandoned attempts must not delay others
                    raise HTTPException(HTTPStatus.REQUEST_TIMEOUT)
                is_correct = await self._hash(stored.matches, password)
                source.record(is_correct=is_correct)
        except TooManyAttempts:
            why = "too many sign-in attempts are waiting; try again in a few seconds"
            headers = {"Retry-After": f"{DELAY_MAX_S:.0f}"}
            raise HTTPException(HTTPStatus.TOO_MANY_REQUESTS, why, headers) from None
        if not is_correct:
            log_event(_log, logging.WARNING, "sign_in_failed", peer=address)
            raise HTTPException(HTTPStatus.FORBIDDEN, "the password is incorrect")
        return stored

    async def set_up(self, request: Request, token: str, password: SecretStr) -> PasswordHash:
        """Set the first password. The link is checked before any work is done."""
        if not await _stored(lambda: self._store.is_setup_token(token)):
            raise HTTPException(HTTPStatus.FORBIDDEN, _INVALID_LINK)
        await self._hash(require_acceptable, password)
        new = await self._hash(PasswordHash.create, password)
        if not await _stored(lambda: self._store.set_first_password(token, new)):
            raise HTTPException(HTTPStatus.FORBIDDEN, _INVALID_LINK)
        log_event(_log, logging.INFO, "password_set", peer=client_address(request.scope))
        return new

    async def change(self, request: Request, change: PasswordChange) -> PasswordHash:
        await self._hash(require_acceptable, change.new_password)
        old = await self.verify(request, change.password, change.device)
        new = await self._hash(PasswordHash.create, change.new_password)
        if not await _stored(lambda: self._store.change_password(old, new)):
            raise HTTPException(HTTPStatus.CONFLICT, "the password has been changed meanwhile")
        log_event(_log, logging.INFO, "password_set", peer=client_address(request.scope))
        return new

    async def sign_in(self, request: Request, password: PasswordHash) -> SignInReport:
        new = await _stored(lambda: self._store.sign_in(password))
        log_event(_log, logging.INFO, "signed_in", peer=client_address(request.scope))
        device = password.new_device_token()
        return {"token": new.token, "expires": iso_time(new.expires_at_s), "device": device}

    async def _hash[T](self, function: Callable[[str], T], password: SecretStr) -> T:
        return await asyncio.wrap_future(self._hasher.submit(function, password.get_secret_value()))


def sign_in_routes(store: PasswordStore, context: ActionContext) -> APIRouter:
    """Return the sign-in routes. SIGN_IN is public, and `access` limits ACCOUNT to admins."""
    router, account = APIRouter(), _Account(store)

    @router.get(SIGN_IN)
    async def sign_in_state(request: Request) -> SignInState:
        """Report whether a password is set, and whether this connection may carry it."""
        return {
            "has_password": await _stored(store.has_password),
            "is_secure": is_secure(request.scope),
            "is_signed_in": request.auth is Role.SIGNED_IN,
            "role": request.auth.name.lower(),
            "in_container": in_container(),
        }

    @router.post(SIGN_IN)
    async def sign_in(given: SignInRequest, request: Request) -> SignInReport:
        """Sign in with the administrator password. Repeated failures delay the response."""
        _require_secure(request)
        if given.setup is None:
            password = await account.verify(request, given.password, given.device)
        else:
            password = await account.set_up(request, given.setup.get_secret_value(), given.password)
        return await account.sign_in(request, password)

    @router.post(f"{ACCOUNT}/password")
    async def change_password(change: PasswordChange, request: Request) -> SignInReport:
        """Change the administrator password. This ends all sign-ins, and returns a new one."""
        _require_secure(request)
        return await account.sign_in(request, await account.change(request, change))

    @router.post(f"{ACCOUNT}/chap-secret")
    async def show_chap_secret(given: SecretRequest, request: Request) -> SecretReport:
        """Get a target's newest CHAP secrets. This needs the password, and HTTPS or loopback."""
        _require_secure(request)
        await account.verify(request, given.password, given.device)
        report = await read_in_thread(lambda: _chap_secret(context, given.target))
        peer = client_address(request.scope)
        log_event(_log, logging.INFO, "chap_secret_shown", target=given.target, peer=peer)
        return report

    @router.delete(f"{ACCOUNT}/sign-ins")
    async def sign_out(request: Request, everywhere: bool = False) -> None:
        """End this request's sign-in, or all sign-ins. The read and admin tokens stay valid."""
        token = bearer_token(request.scope)
        await _stored(store.sign_out_everywhere if everywhere else lambda: store.sign_out(token))

    return router


def _chap_secret(context: ActionContext, name: str) -> SecretReport:
    assert context.web_state_dir is not None
    target = running_config(context.file, context.web_state_dir).targets.get(name)
    if target is None or (chap := suggested_chap(target)[1]) is None:
        raise ExpectedError(f'target "{name}" does not exist or has no CHAP secret')
    owners = [(None, target.chap), *((str(rule), rule.chap) for rule in target.initiators)]
    secrets = [{"initiator": name, **_credentials(chaps[-1])} for name, chaps in owners if chaps]
    return {"user": chap.user, "secret": _credentials(chap)["secret"], "secrets": secrets}


def _credentials(chap: ChapConfig) -> dict[str, str]:
    try:
        return {"user": chap.user, "secret": read_secret(chap.secret.path).decode()}
    except UnicodeError:
        raise ExpectedError(f"the secret is not text; it is in {chap.secret.path}") from None
    except ValueError as error:
        raise ExpectedError(str(error)) from None


def _require_secure(request: Request) -> None:
    if not is_secure(request.scope):
        raise HTTPException(HTTPStatus.FORBIDDEN, _INSECURE)


async def _stored[T](call: Callable[[], T]) -> T:
    """Call a method of the password store in a thread.

    An OSError becomes a response that omits the path, because the client may be a stranger.
    """
    try:
        return await asyncio.to_thread(call)
    except OSError as error:
        log_event(_log, logging.ERROR, "sign_in_error", file=error.filename, reason=reason(error))
        why = f"the server cannot access its state directory: {reason(error)}"
        raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, why) from error
