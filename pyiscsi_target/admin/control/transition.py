"""Names that handlers used before the request table."""

from .dispatcher import Handler
from .streams import StreamingResponse as LongAnswer

__all__ = ["Handler", "LongAnswer", "one_at_a_time"]


def one_at_a_time(lock: object, handler: Handler) -> Handler:
    return handler
