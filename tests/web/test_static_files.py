"""The files of the web UI."""

import mimetypes
import re
from graphlib import TopologicalSorter

import pytest

from pyiscsi_target.web.app import MEDIA_TYPES, STATIC, web_app
from pyiscsi_target.web.feed import Feed


async def content_type(app, path):
    sent = []

    async def send(message):
        sent.append(message)

    scope = {
        "type": "http",
        "asgi": {"spec_version": "2.4"},
        "method": "HEAD",
        "path": path,
        "query_string": b"",
        "client": ("127.0.0.1", 50000),
        "scheme": "http",
        "headers": [(b"host", b"localhost")],
    }
    await app(scope, None, send)
    return dict(sent[0]["headers"])[b"content-type"].decode().partition(";")[0]


@pytest.mark.slow
async def test_media_types_do_not_depend_on_the_registry(tmp_path, monkeypatch):
    mimetypes.init()
    for suffix in MEDIA_TYPES:
        monkeypatch.setitem(mimetypes.types_map, suffix, "text/plain")
    app = web_app(Feed(tmp_path), "token", allows_faults=False)
    assert await content_type(app, "/") == "text/html"
    assert await content_type(app, "/page.js") == "text/javascript"
    assert await content_type(app, "/icon.svg") == "image/svg+xml"
    assert await content_type(app, f"/style/{next(STATIC.glob('style/*')).name}") == "text/css"


def test_modules_import_existing_files_without_cycles():
    imports = {}
    for file in STATIC.rglob("*.js"):
        paths = re.findall(r' from "(\.[^"]+)";', file.read_text(encoding="utf-8"))
        imports[file.resolve()] = [(file.parent / path).resolve() for path in paths]
    assert any(imports.values())
    assert set(TopologicalSorter(imports).static_order()) == imports.keys()


def test_every_file_has_a_media_type():
    assert {file.suffix for file in STATIC.rglob("*.*")} == MEDIA_TYPES.keys()


def test_no_color_needs_a_newer_browser_than_the_scripts():
    for file in STATIC.rglob("*.css"):
        assert "light-dark(" not in file.read_text(encoding="utf-8"), file


def test_no_script_takes_a_type_error_for_a_lost_connection():
    for file in STATIC.rglob("*.js"):
        assert "instanceof TypeError" not in file.read_text(encoding="utf-8"), file
