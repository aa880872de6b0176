"""Chromium without a window, for tests of the web page."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from playwright.async_api import Browser, Page, async_playwright, expect

from tests.support.system.process import INSTALL_HINT, tool

AXE = Path(__file__).resolve().parents[3] / ".venv/npm/node_modules/axe-core/axe.min.js"

expect.set_options(timeout=60_000)  # on a busy machine, the page's process needs a while to start


@contextlib.asynccontextmanager
async def chromium() -> AsyncIterator[Browser]:
    """Run the browser during the block."""
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=tool("chromium"))
        try:
            yield browser
        finally:
            await browser.close()


@contextlib.asynccontextmanager
async def showing(browser: Browser, url: str, **options: Any) -> AsyncIterator[Page]:
    """Show a page during the block.

    Check that it asked no other host for anything, broke no rule of its Content-Security-Policy,
    and had no errors, except for requests that failed. `options`: those of a browser context.
    """
    calm = {"reduced_motion": "reduce"}  # fewer pictures a second
    context = await browser.new_context(**{**calm, **options})
    context.set_default_timeout(100_000)  # also for a process that has to start first
    page = await context.new_page()
    asked: list[str] = []
    errors: list[str] = []
    context.on("request", lambda request: asked.append(request.url))
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda message: errors.append(message.text))
    await page.goto(url)
    yield page
    await context.close()
    elsewhere = [one for one in asked if not one.startswith((url.partition("#")[0], "blob:"))]
    assert not elsewhere, elsewhere
    errors = [error for error in errors if not error.startswith("Failed to load resource")]
    assert not errors, errors


async def barriers(page: Page) -> list[str]:
    """What axe finds that keeps people from using the page. Empty if all is well."""
    if not AXE.exists():
        raise FileNotFoundError(f"axe-core is not installed: {INSTALL_HINT}")
    await page.evaluate(AXE.read_text(encoding="utf-8"))
    found = await page.evaluate("axe.run()")
    return [f"{one['help']}: {one['nodes'][0]['html']}" for one in found["violations"]]
