"""One browser for all tests of a process, because starting it costs more than most tests."""

import pytest_asyncio

from tests.support.frontends.browser import chromium


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def browser():
    """For tests with `pytest.mark.asyncio(loop_scope="session")`."""
    async with chromium() as browser:
        yield browser
