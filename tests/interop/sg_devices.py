"""Exposes LUNs as SCSI generic devices to sg3_utils without a kernel: see sg_to_socket.c."""

import asyncio
import struct
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from tests.support.system.process import run_tool

_REQUEST = struct.Struct("=4i32s")  # LUN, lengths of the CDB, of data-out and of data-in; the CDB
_ANSWER = struct.Struct("=3i252s")  # status, lengths of sense data and of data-in; the sense data
_TIMEOUT_S = 60


class SgTools:
    """Runs programs for which `/dev/sg-lun-N` is LUN N of the session."""

    def __init__(self, session, directory):
        self._session = session
        self._socket = directory / "sg.socket"
        self._library = directory / "sg_to_socket.so"

    @asynccontextmanager
    async def serving(self):
        source = Path(__file__).with_name("sg_to_socket.c")
        run_tool(["cc", "-Wall", "-Werror", "-shared", "-fPIC", "-o", self._library, source])
        async with await asyncio.start_unix_server(self._answer, self._socket):
            yield

    async def run(self, *command):
        """Return the program's output, or raise if it fails."""
        env = {"LD_PRELOAD": str(self._library), "SG_SOCKET": str(self._socket)}
        done = await asyncio.to_thread(run_tool, command, env=env)
        return done.stdout + done.stderr

    async def _answer(self, reader, writer):
        with suppress(asyncio.IncompleteReadError):  # the program has ended
            while True:
                request = _REQUEST.unpack(await reader.readexactly(_REQUEST.size))
                lun, cdb_bytes, out_bytes, in_bytes, cdb = request
                data_out = await reader.readexactly(out_bytes)
                result = await self._session.execute(
                    lun,
                    cdb[:cdb_bytes],
                    data_out=data_out,
                    read_length=in_bytes,
                    timeout_s=_TIMEOUT_S,
                )
                lengths = len(result.raw_sense), len(result.data)
                writer.write(_ANSWER.pack(result.status, *lengths, result.raw_sense) + result.data)
        writer.close()
