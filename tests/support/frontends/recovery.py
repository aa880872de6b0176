"""What an administrator does in the web UI after losing a disk or the whole server."""

from pyiscsi_target.client import Reservations
from tests.support.frontends.browser import (
    chromium,
    close_result,
    complete,
    confirm,
    expect,
    go_to,
    open_page,
    press,
)
from tests.support.frontends.first_run import (
    BACKED_UP,
    DATA_LUN,
    KEY,
    NODES,
    connect,
    identities_seen_by,
    restore_data_disk,
    set_password,
)


async def restore_server(page):
    """Accept the offer that precedes the checklist, and resume the backup job."""
    await expect(page.locator(".view h2").first).to_contain_text("Backups of an earlier server")
    await press(page, "Restore this server")
    await expect(page.get_by_role("dialog")).to_contain_text("must never run again")
    await complete(page)
    await press(page, "Resume")
    await complete(page)
    await expect(page.get_by_role("button", name="Resume")).to_be_hidden()


async def delete_data_disk(page):
    await go_to(page, "Disks", "data")
    await press(page, "Detach")
    await complete(page)
    await press(page, "Delete")
    await complete(page, {"to confirm": "data"})


async def assert_nodes_see_the_backup(cluster):
    """The nodes log in with the CHAP secret of the old server."""
    for node in NODES:
        session = await connect(cluster.powershell, node)
        assert await identities_seen_by(session) == cluster.identities
        assert (await Reservations(session, 0).read_reservation()).key == KEY
        for lun in (0, DATA_LUN):
            assert await session.read(lun, 0, 8) == BACKED_UP
        await session.logout()


async def recover_server_and_deleted_disk(setup_link, cluster):
    """Restore a `Cluster` on an empty server in Chromium, then delete a disk and restore it."""
    async with (
        chromium() as browser,
        open_page(browser, setup_link, ignore_https_errors=True) as page,
    ):
        await set_password(page)
        await restore_server(page)
        await assert_nodes_see_the_backup(cluster)

        await delete_data_disk(page)
        await go_to(page, "Backups")
        await restore_data_disk(page)
        await close_result(page)
        await assert_nodes_see_the_backup(cluster)

        await press(page, "Run now")
        await confirm(page)
        await expect(page.locator("tbody .badge", has_text="Verified")).to_have_count(2)
