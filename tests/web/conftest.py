"""One browser for all tests of a process, because starting it costs more than most tests."""

import pytest_asyncio


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def browser():
    """For tests with `pytest.mark.asyncio(loop_scope="session")`."""
    from tests.support.frontends.browser import chromium  # `make test` does not install Playwright

    async with chromium() as browser:
        yield browser
