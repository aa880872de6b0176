"""Records each image's state object: the RADOS object that holds its identity and reservations.

Two servers with different `ceph_object` settings would not detect each other, and a takeover would
lose the reservations. One object in each pool therefore maps every image to its state object. Image
metadata cannot be used for this, because clones and mirrors inherit it.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

from .library import Pool
from .objects import SharedObject

CLAIMS = "pyiscsi-target.images"


@dataclass(frozen=True, slots=True)
class Claim:
    """The assignment of an image to the RADOS object that holds its identity and reservations."""

    image_id: str  # identifies the image, because its name may be reused for another one
    state_object: str

    def encode(self) -> bytes:
        return f"{self.image_id} {self.state_object}".encode()

    @classmethod
    def decode(cls, value: bytes) -> Self:
        image_id, _, state_object = value.decode(errors="replace").partition(" ")
        return cls(image_id, state_object)


def claims_in(pool: Pool, images: Sequence[str]) -> dict[str, Claim]:
    """Return the claims by image name, omitting images that were never served. Blocking."""
    found = SharedObject(pool, CLAIMS).read(*images)
    return {image: Claim.decode(value) for image, value in found.items()}


def claim(pool: Pool, image: str, wanted: Claim) -> str:
    """Claim an image unless it is already claimed, and return its state object. Blocking."""
    claims = SharedObject(pool, CLAIMS)
    while True:
        value = claims.read(image).get(image, b"")
        found = Claim.decode(value)
        if found.image_id == wanted.image_id:
            return found.state_object
        claims.change({image: wanted.encode()}, only_if={image: value})
