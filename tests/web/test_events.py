"""The web UI has a sentence for each log event."""

import ast
import re

import pytest

from tests.support.servers.server import ROOT

PACKAGE = ROOT / "pyiscsi_target"
SENTENCES = PACKAGE / "web/static/parts/event_text.js"


def _logged():
    """Yield the event names in calls of `log_event` and of `_log` methods."""
    for file in PACKAGE.rglob("*.py"):
        for call in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(call, ast.Call) and re.search(
                r"\b(_log|log_event)$", ast.unparse(call.func)
            ):
                texts = [it.value for it in call.args if isinstance(it, ast.Constant)]
                yield from (text for text in texts if isinstance(text, str))


@pytest.mark.slow
def test_each_event_has_a_sentence():
    table = (
        SENTENCES.read_text(encoding="utf-8")
        .partition("const SENTENCES = {")[2]
        .partition("\n};")[0]
    )
    known = set(re.findall(r"^  (\w+): ", table, re.MULTILINE))
    missing = set(_logged()) - known - {"setup_link"}  # a secret, which never reaches the web UI
    assert not missing, f"{SENTENCES} has no sentence for {', '.join(sorted(missing))}"
