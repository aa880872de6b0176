"""From a new installation's config to a backed-up cluster, using only the web UI."""

import os

import pytest

from pyiscsi_target.config.editing.create import create_appliance_config
from tests.support.frontends import first_run
from tests.support.system.process import run_tool
from tests.windows.server import DIRECTORY, serving

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.exhaustive
@pytest.mark.skipif(os.name == "nt", reason="it changes the registry")
async def test_web_ui_sets_up_a_cluster_even_if_the_registry_has_wrong_types(
    fresh_windows, tmp_path
):
    for suffix in (".js", ".css"):
        value = (f"HKCR\\{suffix}", "/v", "Content Type", "/d", "text/plain", "/f")
        run_tool(["wine", "reg", "add", *value], env=fresh_windows.environment)
    config = tmp_path / DIRECTORY / "config.toml"
    config.parent.mkdir()
    create_appliance_config(config, portals=["127.0.0.1:0"], web="127.0.0.1:0")
    with serving(fresh_windows, fresh_windows.path(config)) as (server, _):
        setup_link = server.wait_for_line(r"^https://\S+#setup=\S+")[0]
        await first_run.set_up_back_up_and_restore(setup_link, validates=False)
