"""The name of an image in Ceph."""

from dataclasses import dataclass
from typing import Self


@dataclass(frozen=True, slots=True)
class ImageName:
    """`POOL/IMAGE` or `POOL/NAMESPACE/IMAGE`, with an optional `@SNAPSHOT`, as for `rbd`."""

    pool: str
    namespace: str
    image: str
    snapshot: str | None = None

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a name without the `rbd:` prefix. Raises ValueError."""
        name, at, snapshot = text.partition("@")
        parts = name.split("/")
        if len(parts) not in (2, 3) or not all(parts) or bool(at) is not bool(snapshot):
            raise ValueError(
                "a Ceph image must have the form rbd:POOL/IMAGE or rbd:POOL/NAMESPACE/IMAGE"
            )
        return cls(parts[0], "/".join(parts[1:-1]), parts[-1], snapshot or None)

    def __str__(self) -> str:
        name = "/".join(part for part in (self.pool, self.namespace, self.image) if part)
        return name if self.snapshot is None else f"{name}@{self.snapshot}"
