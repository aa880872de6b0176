"""Headless Chromium, for tests of the web UI."""

import contextlib
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from tests.support.system.process import missing_tool, tool

pytest.importorskip("playwright", reason="needs Playwright, which `make test-all` installs")

from playwright.async_api import Browser, Locator, Page, async_playwright, expect

Fields = Mapping[str, str | bool]

AXE = Path(__file__).resolve().parents[3] / ".venv/npm/node_modules/axe-core/axe.min.js"
LAYOUT_CHECK = Path(__file__).with_name("layout.js")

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
    async with context:  # an open page would keep the processors busy until the last test
        await page.goto(url)
        yield page
    elsewhere = [one for one in asked if not one.startswith((url.partition("#")[0], "blob:"))]
    assert not elsewhere, elsewhere
    errors = [error for error in errors if not error.startswith("Failed to load resource")]
    assert not errors, errors


async def press(scope: Page | Locator, name: str) -> None:
    """Click the only button with this name, which may be in the menu of a row."""
    item = scope.get_by_role("menuitem", name=name, exact=True, include_hidden=True)
    button = scope.get_by_role("button", name=name, exact=True).or_(item)
    if await button.get_attribute("role") == "menuitem":
        await button.locator("../..").get_by_role("button", name="More actions").click()
    await button.click()


async def go_to(page: Page, view: str, name: str | None = None) -> None:
    """Open a view through the navigation, and then one of the objects that it lists."""
    await page.get_by_role("navigation").get_by_role("link", name=view).click()
    await expect(page.locator("h1")).to_have_text(view)
    if name is not None:
        await page.get_by_role("link", name=name, exact=True).first.click()
        await expect(page.locator("h1")).to_have_text(name)


async def fill(form: Locator, fields: Fields) -> None:
    """Fill in text fields and set switches by label, after opening their groups."""
    for label, value in fields.items():
        control = form.get_by_label(label)
        await control.evaluate("control => control.closest('details')?.setAttribute('open', '')")
        if isinstance(value, bool):
            await control.set_checked(value)
        else:
            await control.fill(value)


async def confirm(page: Page, fields: Fields | None = None) -> None:
    """Fill in the open dialog's `fields` by label, apply the preview, and wait for the result."""
    dialog = page.get_by_role("dialog")
    if fields is not None:
        await fill(dialog, fields)
        await press(dialog, "Continue")
    await expect(dialog.locator(".changes").first).to_be_visible()
    await dialog.locator("button.main").click()
    await expect(success_of(page)).to_be_attached()


def success_of(page: Page) -> Locator:
    """Locate the dialog that reports a success, or the confirmation, even if that has expired."""
    heading = page.get_by_role("heading", name="Done", exact=True)
    return page.get_by_role("dialog").filter(has=heading).or_(page.locator(".confirmation"))


async def close_result(page: Page) -> None:
    """Wait for an action to succeed, and close its dialog or its confirmation."""
    button = success_of(page).get_by_role("button", name="Close", exact=True, include_hidden=True)
    await button.dispatch_event("click")


async def show_details(page: Page) -> None:
    """Open the complete result from the confirmation of a plain success."""
    await page.locator(".confirmation").get_by_text("Details", exact=True).dispatch_event("click")


async def complete(page: Page, fields: Fields | None = None) -> None:
    """Like `confirm`, and then close the result."""
    await confirm(page, fields)
    await close_result(page)


async def respond_after(page: Page, wait_s: float) -> None:
    """Set how long the server waits for the next action, before it first reports progress."""
    await page.route(
        "**/api/actions/*?wait_s=*",
        lambda route: route.continue_(url=f"{route.request.url.partition('?')[0]}?wait_s={wait_s}"),
        times=1,
    )


async def accessibility_violations(page: Page) -> list[str]:
    """Return the accessibility violations that axe finds, and the `layout_problems`."""
    if not AXE.exists():
        missing_tool("axe-core")
    await page.evaluate(AXE.read_text(encoding="utf-8"))
    found = await page.evaluate("axe.run()")
    violations = [f"{one['help']}: {one['nodes'][0]['html']}" for one in found["violations"]]
    return violations + await layout_problems(page)


async def layout_problems(page: Page) -> list[str]:
    """Return the texts that overlap, are clipped, leave their box, or wrap before a unit."""
    problems: list[str] = await page.evaluate(LAYOUT_CHECK.read_text(encoding="utf-8"))
    return problems
