"""The CHAP keys, which discovery, targets and initiator rules share."""

from typing import Annotated

from pydantic import BeforeValidator, Field, ValidationInfo, field_validator

from .fields import Restored, SecretFile, Trait, context_of
from .section import Section

CHAP_KEYS = ("chap", "mutual_chap")


class ChapConfig(Section):
    """`chap` and `mutual_chap`: one side's user name and secret (RFC 7143 section 12.1.3)."""

    user: Restored[str] = Field(
        min_length=1, max_length=255, examples=["cluster"], description="The CHAP user name."
    )
    secret: Restored[SecretFile] = Field(
        alias="secret_file",
        examples=["secrets/cluster"],
        description="A file with the secret as its only line, at least 12 bytes. Windows accepts 12"
        " to 16. Only the server should be able to read it (on Linux, `chmod 600`).",
    )

    def __str__(self) -> str:
        return f"{self.user} ({self.secret.path})"


# A single table is shorthand for a list of one. An empty list is rejected: it would disable CHAP.
ChapList = Annotated[
    tuple[ChapConfig, ...],
    BeforeValidator(lambda value: value if isinstance(value, tuple) else (value,)),
    Field(min_length=1),
    Trait.SECRET_BY_MISTAKE,
]
MutualChap = Annotated[ChapConfig | None, Trait.SECRET_BY_MISTAKE]


class Authentication(Section):
    """How initiators and the target authenticate."""

    chap: Restored[ChapList] = Field(
        default=(),
        description="The user name and secret that initiators must present. If this is a list, any"
        " entry is accepted. Default: no CHAP.",
    )
    mutual_chap: Restored[MutualChap] = Field(
        default=None,
        description="The user name and secret with which the target authenticates itself to"
        " initiators that request mutual CHAP. Requires `chap`, with a different secret.",
    )

    @field_validator("chap")
    @classmethod
    def _one_way(
        cls, chaps: tuple[ChapConfig, ...], info: ValidationInfo
    ) -> tuple[ChapConfig, ...]:
        context = context_of(info)
        for chap in chaps:
            context.one_way_secrets.add(chap.secret.reveal())
            _refuse_shared_secret(chap, context.mutual_secrets, "mutual_chap")
        return chaps

    @field_validator("mutual_chap")
    @classmethod
    def _mutual(cls, mutual: ChapConfig | None, info: ValidationInfo) -> ChapConfig | None:
        context = context_of(info)
        if mutual is None:
            return None
        if info.data.get("chap", ...) == ():
            raise ValueError(
                "needs chap as well, because initiators must authenticate first; add chap"
            )
        context.mutual_secrets.add(mutual.secret.reveal())
        _refuse_shared_secret(mutual, context.one_way_secrets, "chap")
        return mutual


def _refuse_shared_secret(chap: ChapConfig, others: set[bytes], other_use: str) -> None:
    """Raise ValueError if a secret also authenticates the other side (RFC 7143 section 9.2.1)."""
    if chap.secret.reveal() in others:
        raise ValueError(
            f"has the same secret as a {other_use}; use different secrets for the two directions"
        )
