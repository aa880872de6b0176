"""Alerts about secret files that cannot be used."""

from collections.abc import Callable, Iterator
from dataclasses import replace

from ....config.model import Config
from ....config.secret_uses import SecretUse, secret_uses, unusable_secrets
from ....config.values import MIN_SECRET_BYTES, SecretFileError, read_secret
from ....util.remedy import Remedy
from ....util.tasks import periodically
from ....util.threads import run_in_thread
from .alert import Alert

CHECK_S = 60.0


class SecretAlerts:
    """Detects the alerts about the secrets of the running config."""

    def __init__(self, config: Callable[[], Config]) -> None:
        self._config = config
        # The config that `_unusable` was computed for, because searching a large one is slow.
        self._searched: Config | None = None
        self._unusable: list[SecretUse] = []

    async def run(self) -> None:
        """Check the files until cancelled, so that a lost one is reported before a restart."""
        await periodically(self.check, CHECK_S)

    async def check(self) -> None:
        config = self._config()
        unusable = await run_in_thread(lambda: [*_unusable_now(config)])
        self._searched, self._unusable = config, unusable

    def find(self, config_file: str) -> Iterator[Alert]:
        config = self._config()
        if config is not self._searched:
            self._searched = config
            self._unusable = unusable_secrets(config)
        for use in self._unusable:
            text = use.describe_problem()
            yield Alert(
                "secret_unavailable",
                f"{text[0].upper()}{text[1:]}.",
                "Restore the file and reload the config, or replace the secret:",
                Remedy("Reload", "reload", config=config_file),
                target=use.target,
                cause=use.subject,
                others=[_replacement(use, config_file)],
                # The server still has the value of a secret whose file was lost after it was read.
                is_harmless=use.notification is not None or use.secret.is_available,
            )


def _unusable_now(config: Config) -> Iterator[SecretUse]:
    """Yield the secrets that could not be loaded, or whose files are now unusable. Blocking."""
    for use in secret_uses(config):
        # Even if its file has been restored, the secret stays unusable until a reload.
        if use.secret.problem is not None:
            yield use
            continue
        try:
            read_secret(use.secret.path, 0 if use.user is None else MIN_SECRET_BYTES)
        except SecretFileError as error:
            yield replace(use, secret=use.secret.with_error(error))


def _replacement(use: SecretUse, config_file: str) -> Remedy:
    """Return the action that replaces a secret. The secret is left empty, so the form asks."""
    arguments: dict[str, object]
    if use.notification is not None:
        arguments = {"name": use.notification, "url": None}
        return Remedy("Enter it again", "change-notification", arguments, config_file)
    if use.target is None:
        arguments = {"discovery_mutual_secret" if use.is_mutual else "discovery_secret": ""}
        return Remedy("Set a new secret", "change-settings", arguments, config_file)
    arguments = {"name": use.target}
    if use.rule is not None:
        arguments["initiator"] = str(use.rule)
    arguments["mutual_secret" if use.is_mutual else "chap_secret"] = ""
    return Remedy("Set a new secret", "change-target", arguments, config_file)
