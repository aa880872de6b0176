"""Headless Chromium, for tests of the web UI."""

import contextlib
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

from playwright.async_api import Browser, Locator, Page, async_playwright, expect

from tests.support.system.process import missing_tool, tool

AXE = Path(__file__).resolve().parents[3] / ".venv/npm/node_modules/axe-core/axe.min.js"

expect.set_options(timeout=60_000)  # the web process starts slowly on a busy machine


@contextlib.asynccontextmanager
async def chromium() -> AsyncIterator[Browser]:
    """Run the browser during the block."""
    program = tool("chromium")
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=program)
        try:
            yield browser
        finally:
            await browser.close()


@contextlib.asynccontextmanager
async def open_page(browser: Browser, url: str, **options: Any) -> AsyncIterator[Page]:
    """Open a page during the block, with `options` for its browser context.

    Afterwards, check that it contacted no other host, violated no Content-Security-Policy rule, and
    logged no errors other than failed requests.
    """
    defaults = {"reduced_motion": "reduce"}  # renders fewer frames
    context = await browser.new_context(**{**defaults, **options})
    context.set_default_timeout(100_000)  # the web process may still be starting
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


async def press(scope: Page | Locator, name: str) -> None:
    """Click the only button with this name."""
    await scope.get_by_role("button", name=name, exact=True).click()


async def go_to(page: Page, view: str, name: str | None = None) -> None:
    """Open a view through the navigation, and then one of the objects that it lists."""
    await page.get_by_role("navigation").get_by_role("link", name=view).click()
    await expect(page.locator("h1")).to_have_text(view)
    if name is not None:
        await page.get_by_role("link", name=name, exact=True).first.click()
        await expect(page.locator("h1")).to_have_text(name)


async def confirm(page: Page, fields: Mapping[str, str] | None = None) -> None:
    """Fill in the open dialog's `fields` by label, apply the preview, and wait for the result."""
    dialog = page.get_by_role("dialog")
    if fields is not None:
        for label, text in fields.items():
            await dialog.get_by_label(label).fill(text)
        await press(dialog, "Continue")
    await expect(dialog.locator(".changes").first).to_be_visible()
    await dialog.locator("button.main").click()
    await expect(dialog.get_by_role("heading", level=2)).to_have_text("Done")


async def accessibility_violations(page: Page) -> list[str]:
    """Return the accessibility violations that axe finds."""
    if not AXE.exists():
        missing_tool("axe-core")
    await page.evaluate(AXE.read_text(encoding="utf-8"))
    found = await page.evaluate("axe.run()")
    return [f"{one['help']}: {one['nodes'][0]['html']}" for one in found["violations"]]
