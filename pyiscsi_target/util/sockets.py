"""Socket options that both the server and the client need."""

import contextlib
import os
import socket
import struct

# SO_LINGER with a time of 0 (socket(7)). The fields of Windows' struct linger are shorts.
_NO_LINGER = struct.pack("hh" if os.name == "nt" else "ii", 1, 0)


def reset_on_close(connection: socket.socket) -> None:
    """Make closing a TCP connection send RST and discard the data that has not been sent."""
    with contextlib.suppress(OSError):  # macOS rejects options once the peer has reset it
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
