"""The administrator's browser and a cluster node. They run in the container, on the package."""

import asyncio
import json
import select
import ssl
import sys
from contextlib import suppress
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from pyiscsi_target.client import ConnectionLost, Portal, Reservations, Session

CERTIFICATE = "/var/lib/pyiscsi-target/config.state/web/certificate.pem"
TARGET, KEY, BLOCKS = "iqn.2026-01.example:lab", 0xA, 16384
WRITE_EXCLUSIVE = 1


def set_up(link):
    url, _, secret = link.partition("#setup=")

    def post(path, body, token=None):
        headers = {"Content-Type": "application/json"}
        headers |= {"Authorization": f"Bearer {token}"} if token else {}
        request = Request(f"{url}api/{path}", json.dumps(body).encode(), headers)
        try:
            with urlopen(request, context=ssl.create_default_context(cafile=CERTIFICATE)) as reply:
                return json.load(reply)
        except HTTPError as error:
            return error.code

    target = {"action": "add-target", "name": TARGET, "allow": ["127.0.0.1"]}
    password = {"password": "correct horse battery"}
    assert post("actions", target) in (401, 403)
    assert post("sign-in", password) in (401, 403, 409)
    assert post("sign-in", password | {"setup": "guessed"}) in (401, 403)
    token = post("sign-in", password | {"setup": secret})["token"]
    for action in (target, {"action": "create-disk", "name": "data", "size": "64 MiB"}):
        preview = post("actions", action, token)
        assert isinstance(post(f"actions/{preview['id']}", {}, token), dict)


async def write_until_end_of_input():
    """Reserve LUN 0 and write with FUA. Then verify the data and the reservation."""
    async with Session.connect(Portal("127.0.0.1"), TARGET) as session:
        await session.ready(0)
        reservations = Reservations(session, 0)
        await reservations.register(KEY)
        await reservations.reserve(KEY, WRITE_EXCLUSIVE)
        print("writing", flush=True)
        count = logins = 0
        while not select.select([sys.stdin], [], [], 0.005)[0] or session.closed:
            try:
                await session.write(0, count % BLOCKS, _block(count), fua=True)
                count += 1
            except ConnectionLost:
                await asyncio.sleep(0.1)
                with suppress(ConnectionLost):
                    await session.reconnect()
                    await session.ready(0)
                    logins += 1
        for number in range(max(0, count - BLOCKS), count):
            assert await session.read(0, number % BLOCKS, 1) == _block(number)
        assert (await reservations.read_reservation()).key == KEY
        print(json.dumps({"writes": count, "logins": logins}))


def _block(number):
    return (number + 1).to_bytes(8) * 64


if __name__ == "__main__":
    if sys.argv[1] == "set-up":
        set_up(sys.argv[2])
    else:
        asyncio.run(write_until_end_of_input())
