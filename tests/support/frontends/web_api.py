"""The web UI's action API, called directly without a browser or HTTP."""

import asyncio
import contextlib
import functools
import json
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

from fastapi import routing
from starlette.types import Message

from pyiscsi_target.admin.actions.context import ActionContext
from pyiscsi_target.admin.actions.job_worker import Execution
from pyiscsi_target.admin.hosting.web_secrets.files import secrets_directory
from pyiscsi_target.admin.hosting.web_secrets.password import PasswordStore
from pyiscsi_target.admin.jobs import operations
from pyiscsi_target.admin.jobs.process import ActionRun, RunProgress, RunResult, Worker, encode
from pyiscsi_target.web.actions import operations as web_operations
from pyiscsi_target.web.app import web_app
from pyiscsi_target.web.client import OWN_USER
from pyiscsi_target.web.feed import Feed
from tests.support.servers.live import Live, config_of, serving

TOKEN, ADMIN = "for-reading", "for-acting"
PATH = "/api/actions"

# Building the schemas of the responses would take longer than most tests.
_cached_model_field = functools.cache(routing.create_model_field)


class WebApi:
    """Sends requests to the web application of a server."""

    def __init__(self, directory: Path, live: Live) -> None:
        self.live = live
        self.config = directory / "config.toml"
        self.state_dir = live.app.running.config.server.state_dir
        self.response_headers: dict[bytes, bytes] = {}  # of the last request
        self.restart()

    def restart(self) -> None:
        """Simulate a restart of the web process."""
        feed = Feed(self.state_dir)
        context = ActionContext(self.config, self.state_dir, from_web_ui=True)
        directory = secrets_directory(self.state_dir)
        directory.mkdir(mode=0o700, exist_ok=True)
        self.passwords = PasswordStore(directory)
        with patch.object(routing, "create_model_field", _cached_model_field):
            self.app = web_app(
                feed,
                TOKEN,
                allows_faults=False,
                admin_token=ADMIN,
                context=context,
                passwords=self.passwords,
            )

    async def ask(
        self,
        path: str = PATH,
        body: object = None,
        *,
        method: str | None = None,
        scheme: str = "http",
        client: str = "127.0.0.1",
        **headers: str,
    ) -> tuple[int, Any]:
        """Return the status and JSON of the response. With a `body`, POST; otherwise GET."""
        url = urlsplit(path)
        given = {
            "host": "localhost:9860",
            "authorization": f"Bearer {ADMIN}",
            "content-type": "application/json",
            **{name.replace("_", "-"): value for name, value in headers.items()},
        }
        scope = {
            "type": "http",
            "method": method or ("GET" if body is None else "POST"),
            "path": url.path,
            "query_string": url.query.encode(),
            "client": (client, 50000),
            "server": ("127.0.0.1", 9860),
            "scheme": scheme,
            OWN_USER: True,
            "headers": [(name.encode(), value.encode()) for name, value in given.items()],
        }
        requests = [{"type": "http.request", "body": json.dumps(body).encode()}]
        sent: list[Message] = []

        async def receive() -> Message:
            if not requests:
                await asyncio.Event().wait()  # the client stays connected
            return requests.pop()

        async def send(message: Message) -> None:
            sent.append(message)

        await self.app(scope, receive, send)
        self.response_headers = dict(sent[0]["headers"])
        return sent[0]["status"], json.loads(b"".join(one["body"] for one in sent[1:]))

    async def preview(self, action: str, **request: object) -> dict[str, Any]:
        """Return the preview of an action."""
        status, preview = await self.ask(body={"action": action, **request})
        assert status == 200, preview
        assert isinstance(preview, dict)
        return preview

    async def do(
        self, preview: Mapping[str, Any], wait_s: float | None = None, **options: Any
    ) -> dict[str, Any]:
        """Apply a preview, and return the result."""
        query = "" if wait_s is None else f"?wait_s={wait_s}"
        status, done = await self.ask(f"{PATH}/{preview['id']}{query}", {}, **options)
        assert status == 200, done
        assert isinstance(done, dict)
        return done

    async def refused(self, action: str, **request: object) -> str:
        """Return the error of an action that must be rejected."""
        status, answer = await self.ask(body={"action": action, **request})
        assert status == 400, answer
        return str(answer["detail"])


class _WorkerThread(Worker):
    """Runs the worker's code in a thread, because a process for each action is too slow."""

    def __init__(self) -> None:
        super().__init__()
        self._cancel = Event()

    def _send_cancellation(self) -> None:
        self._cancel.set()

    def _run(self, run: Any, on_progress: Callable[[RunProgress], None]) -> RunResult:
        result = Execution(on_progress, self._cancel).run(ActionRun(**json.loads(encode(run))))
        return RunResult(**json.loads(encode(result)))


@contextlib.asynccontextmanager
async def serving_web_api(directory: Path, **config: Any) -> AsyncIterator[WebApi]:
    """Run a server and its web application. `config` is passed to `config_of`."""
    async with serving(config_of(directory, **config), directory) as live:
        with (
            patch.object(operations, "Worker", _WorkerThread),
            patch.object(web_operations, "POLL_S", 0.02),
        ):
            yield WebApi(directory, live)
