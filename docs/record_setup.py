"""Record the screenshots of the guide: the web UI's checklist on a new server.

    .venv/bin/python docs/record_setup.py

The server is real. It runs in private namespaces, so that its name, address and directory do not
depend on this machine. This requires Linux, iproute2, Chromium and the font Inter. On a busy
machine, the validator warns about slow takeovers.
"""

import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Locator, Page, Route, expect, sync_playwright

from pyiscsi_target.config.editing.create import create_appliance_config

SERVER = "192.168.1.10"
DIRECTORY = Path("/srv")
TARGET = "iqn.2026-11.lab.example:cluster"
PASSWORD, SECRET = "example password", "EXAMPLE.SECRET.1"
TIMEOUT_MS = 120_000
SETTLING_MS = 2000
MARGIN_PX = 16


@contextmanager
def new_server() -> Iterator[str]:
    """Run a server with the config of a new container, and yield its setup link."""
    socket.sethostname("storage1")
    for command in (
        "ip link set lo up",
        f"ip link add eth0 up type veth peer name eth1 && ip address add {SERVER}/24 dev eth0",
        f"mount -t tmpfs -o size=900G,mode=755 tmpfs {DIRECTORY}",
    ):
        subprocess.run(command, shell=True, check=True)
    create_appliance_config(DIRECTORY / "config.toml")
    command = [sys.executable, "-m", "pyiscsi_target", "serve"]
    with subprocess.Popen(command, cwd=DIRECTORY, stdout=subprocess.PIPE, text=True) as server:
        try:
            yield next(line.strip() for line in server.stdout if line.startswith("https://"))
        finally:
            server.terminate()


def submit(page: Page, name: str, fields: dict[str, str]) -> None:
    form = page.get_by_role("form", name=name)
    for label, text in fields.items():
        form.get_by_label(label).fill(text)
    form.get_by_role("button", name=name, exact=True).click()


def capture(page: Page, step: Locator | None) -> bytes:
    """Return a picture of the window, or of a step of the checklist with a margin on both sides."""
    expect(page.get_by_text("Loading…")).to_have_count(0)
    page.evaluate("scrollTo(0, 0)")
    box = step and step.bounding_box()
    clip = box and {**box, "x": box["x"] - MARGIN_PX, "width": box["width"] + 2 * MARGIN_PX}
    return page.screenshot(clip=clip, full_page=bool(clip), animations="disabled")


def save(page: Page, name: str, step: Locator | None = None) -> None:
    """Save a picture once it has settled. After a change, the next status reloads parts of it."""
    previous = None
    while (picture := capture(page, step)) != previous:
        previous = picture
        page.wait_for_timeout(SETTLING_MS)
    Path(__file__).with_name(f"setup-{name}.png").write_bytes(picture)


def replace_secret(route: Route) -> None:
    """Show an obvious example instead of the generated secret."""
    response = route.fetch()
    result = response.json()
    if result.get("password"):
        result["password"]["secret"] = SECRET
    route.fulfill(response=response, json=result)


def record(page: Page) -> None:
    page.get_by_label("New password").fill(PASSWORD)
    page.get_by_label("Confirm password").fill(PASSWORD)
    page.get_by_role("button", name="Set password").click()
    steps = page.locator(".setup > li")

    submit(page, "Create target", {"Name": TARGET})
    for name, size in (("quorum", "1 GiB"), ("data", "100 GiB")):
        submit(page, "Create disk", {"Name": name, "Size": size})
        expect(page.get_by_label("Size")).to_be_empty()
        expect(steps.get_by_role("link", name=name)).to_be_visible()
    page.get_by_label("IQN").fill("192.168.1.0/24")
    save(page, "disks")

    submit(page, "Allow nodes", {})
    expect(page.locator(".connect")).to_be_visible()
    page.route("**/api/actions/*", replace_secret)
    submit(page, "Enable CHAP", {})
    expect(page.locator(".connect")).to_contain_text(SECRET)
    save(page, "connect", steps.filter(has=page.locator(".connect")))

    page.unroute("**/api/actions/*")
    submit(page, "Validate", {})
    expect(page.locator(".verdict.good")).to_be_visible()
    save(page, "validate", steps.filter(has=page.locator(".verdict")))


def main() -> None:
    expect.set_options(timeout=TIMEOUT_MS)
    with new_server() as link, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1280, "height": 902}, ignore_https_errors=True)
        page.set_default_timeout(TIMEOUT_MS)
        page.goto(link)
        record(page)
        browser.close()


if __name__ == "__main__":
    if sys.argv[1:] == ["--isolated"]:
        main()
    else:
        subprocess.run(["fc-list", "--quiet", "Inter"], check=True)
        unshare = ["unshare", "--map-root-user", "--net", "--uts", "--mount"]
        subprocess.run([*unshare, sys.executable, __file__, "--isolated"], check=True)
