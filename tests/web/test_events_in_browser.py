"""What Chromium shows of reservation changes, failovers and deliveries, on a real server."""

import asyncio
import re
from dataclasses import replace

import pytest

from pyiscsi_target.admin.hosting.web_process import ADMIN_TOKEN_FILE, url_with_token
from pyiscsi_target.admin.monitoring.history.files import write_records
from pyiscsi_target.admin.monitoring.recorder import EVENTS_FILE
from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from tests.admin.monitoring.test_failover_restarts import NEW, OLD, running
from tests.admin.monitoring.test_failover_restarts import SETUP as CLUSTER_SETUP
from tests.admin.monitoring.test_failover_restarts import TYPE as CLUSTER_TYPE
from tests.support.frontends.browser import expect, go_to, layout_problems, open_page, press
from tests.support.frontends.commands import succeeds
from tests.support.servers.recipients import receiving
from tests.support.servers.server import TARGET, Setup, serving

NAMES = [f"iqn.2026-11.lab.example:node{number}" for number in (1, 2)]
TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
SETUP = Setup({"quorum": {"path": "q.img", "size": "1 MiB"}}, server={"web": "127.0.0.1:0"})

pytestmark = [pytest.mark.exhaustive, pytest.mark.asyncio(loop_scope="session")]


def admin_url(server, directory):
    return url_with_token(f"http://{server.web()}/", directory / "state", ADMIN_TOKEN_FILE)


async def test_each_reservation_change_has_its_own_sentence(tmp_path, browser):
    with serving(SETUP, tmp_path) as server:
        url = admin_url(server, tmp_path)
        portal = Portal(*server.address)
        connections = [Session.connect(portal, TARGET, Initiator(name)) for name in NAMES]
        async with connections[0] as first, connections[1] as second:
            await first.ready(0)
            await second.ready(0)
            node1, node2 = Reservations(first, 0), Reservations(second, 0)
            await node1.register(1)
            await node2.register(9)
            await node2.register_and_ignore(2)
            await node2.reserve(2, TYPE)
            await second.write(0, 0, bytes(512))
            await node1.register_and_ignore(0)
            await node1.register(1)
            await node1.clear(1)
            await node1.register(1)
            await node1.reserve(1, TYPE)
            await second.ready(0)
            await node2.register(2)
            async with open_page(browser, url) as page:
                steps = page.locator("ol.steps")
                await expect(steps).to_contain_text("node1 cleared all registrations")
                await node2.preempt(2, 1, TYPE)
                await node2.register_and_ignore(0)
                await go_to(page, "Events")
                for sentence in (
                    'node1 registered a key on disk "quorum".',
                    'node2 changed its key on disk "quorum".',
                    'node2 reserved disk "quorum".',
                    'node1 unregistered a key from disk "quorum".',
                    'node1 cleared all registrations of disk "quorum", which released the',
                    'registration of node1 from disk "quorum", and now holds the reservation.',
                    'node2 unregistered a key from disk "quorum", which released the',
                ):
                    await expect(page.locator("main")).to_contain_text(sentence)
                await expect(page.locator("main")).not_to_contain_text("released disk")
                await page.get_by_label("Search events").fill("failover")
                await expect(page.locator("tbody")).not_to_contain_text("registered a key")
                await expect(page.locator("tbody")).to_contain_text("failed over")
                for query, sentence in (
                    ("preempted", "node2 removed the registration"),
                    ("quorum  cleared", "node1 cleared all registrations"),
                    ("node2 preempt", "node2 removed the registration"),
                ):
                    await page.get_by_label("Search events").fill(query)
                    await expect(page.locator("tbody tr")).to_contain_text([sentence])
                    await expect(page.locator("tbody tr")).to_have_count(1)
                await page.get_by_label("Search events").fill(NAMES[0])
                for words in ("node1 registered a key", "failed over"):
                    await expect(page.locator("tbody")).to_contain_text(words)


async def test_failover_of_unknown_time_has_no_figure(tmp_path, browser):
    (tmp_path / "state").mkdir(mode=0o700)
    details = {"actions": ["unseen"], "is_time_unknown": True}
    failover = ["quorum", *NAMES, [[1000.0, "disconnected", NAMES[0]]]]
    records = [("failover", failover), ("failover_details", details)]
    write_records(tmp_path / "state" / EVENTS_FILE, records)
    with serving(SETUP, tmp_path) as server:
        async with open_page(browser, admin_url(server, tmp_path)) as page:
            shown = page.locator("details.failover")
            await expect(shown.locator("summary")).to_contain_text("time unknown")
            await expect(shown).to_contain_text("when node1 no longer had the disk")
            assert await layout_problems(page) == []


async def test_failover_of_an_idle_disk_after_a_restart_names_that_cause(tmp_path, browser):
    async with running(tmp_path) as lab:
        await lab.start_cluster()
        await lab.until_saved("disk_user")
        await lab.stop(kills=True)
    with serving(replace(CLUSTER_SETUP, server=SETUP.server), tmp_path) as server:
        portal = Portal(*server.address)
        async with (
            Session.connect(portal, TARGET, OLD),
            Session.connect(portal, TARGET, NEW) as new,
            open_page(browser, admin_url(server, tmp_path)) as page,
        ):
            await new.ready(0)
            await Reservations(new, 0).preempt(2, 1, CLUSTER_TYPE)
            await new.write(0, 0, bytes(512))
            cause = "had not written since the server restarted"
            await expect(page.locator(".basis")).to_contain_text(cause)


async def test_search_outlasts_a_change_of_the_level(tmp_path, browser):
    with serving(SETUP, tmp_path) as server:
        for _ in range(5):
            async with Session.connect(Portal(*server.address), TARGET, Initiator(NAMES[0])):
                pass
        async with open_page(browser, admin_url(server, tmp_path)) as page:
            await go_to(page, "Events")
            search = page.get_by_label("Search events")
            await search.fill("no such words")
            await press(page, "Warnings and errors")
            await expect(page.get_by_text("No warnings or errors")).to_be_visible()
            await expect(search).to_have_value("no such words")
            session = await Session.connect(Portal(*server.address), TARGET, Initiator(NAMES[0]))
            session.drop()
            await session.close()
            await expect(page.get_by_text(re.compile("0 of [1-8] match"))).to_be_visible()
            await search.clear()
            await expect(page.locator("tbody")).to_contain_text("without logging out")
            await expect(search).to_be_focused()


async def test_events_of_another_day_have_their_date_on_a_phone(tmp_path, browser):
    (tmp_path / "state").mkdir(mode=0o700)
    event = {"number": 1, "time": "2026-03-04T05:06:07.000Z", "level": "info", "event": "stopped"}
    write_records(tmp_path / "state" / EVENTS_FILE, [("event", event)])
    options = {"viewport": {"width": 390, "height": 800}, "timezone_id": "UTC"}
    with serving(SETUP, tmp_path) as server:
        async with open_page(browser, admin_url(server, tmp_path), **options) as page:
            for view in ("Overview", "Events"):
                await go_to(page, view)
                oldest = page.locator("main time").last
                await expect(oldest).to_have_text("2026-03-04 05:06:07", use_inner_text=True)
                assert await layout_problems(page) == []


async def test_successful_test_of_a_failed_webhook_shows_as_delivered(tmp_path, browser):
    setup = Setup({"missing": {"path": "missing.img"}}, server=SETUP.server)
    with receiving() as webhook:
        webhook.status = 500
        secret = tmp_path / "url"
        secret.touch(mode=0o600)
        secret.write_text(f"http://127.0.0.1:{webhook.port}/hook")
        document = setup.document(tmp_path) + '[notifications.chat]\nsecret_file = "url"\n'
        setup.document = lambda directory: document  # type: ignore[method-assign]
        with serving(setup, tmp_path) as server:
            await asyncio.to_thread(server.process.wait_for_line, "event=not_told")
            async with open_page(browser, admin_url(server, tmp_path)) as page:
                await go_to(page, "Settings")
                row = page.locator("tbody tr").filter(has_text="chat")
                await expect(row).to_contain_text("Failed")
                dialog = page.get_by_role("dialog")
                await press(row, "Send test")
                await press(dialog, "Send")
                await expect(dialog).to_contain_text("Completed with errors")
                await expect(dialog.locator(".notes")).to_have_count(0)
                await press(dialog, "Close")
                webhook.status = 200
                await press(row, "Send test")
                await page.get_by_role("dialog").get_by_role("button", name="Send").click()
                await expect(row).to_contain_text("Delivered")
                await expect(row).to_contain_text("Earlier messages will be sent again")
                await expect(page.locator("main")).not_to_contain_text("cannot be delivered")
            config = tmp_path / "config.toml"
            listed = await succeeds("notification", "list", config)
            assert "failed" not in listed.output


async def test_critical_alert_is_critical_among_the_events(tmp_path, browser):
    with serving(SETUP, tmp_path) as server:
        portal = Portal(*server.address)
        async with (
            Session.connect(portal, TARGET, Initiator(NAMES[0])) as owner,
            Session.connect(portal, TARGET, Initiator(NAMES[1])) as other,
            open_page(browser, admin_url(server, tmp_path)) as page,
        ):
            for key, session in enumerate((owner, other), 1):
                await session.ready(0)
                await Reservations(session, 0).register(key)
            await Reservations(owner, 0).reserve(1, ReservationType.WRITE_EXCLUSIVE)
            owner.drop()
            await go_to(page, "Events")
            alert = page.get_by_role("row").filter(has=page.get_by_text("problem", exact=True))
            await expect(alert.locator(".badge")).to_contain_text(["Critical"], timeout=100_000)
            shown_time = await alert.first.locator("time").inner_text()
            for query in ("critical", f"critical {shown_time}"):
                await page.get_by_label("Search events").fill("no such words")
                await expect(alert).to_have_count(0)
                await page.get_by_label("Search events").fill(query)
                await expect(alert).to_have_count(1)

            await page.get_by_label("Search events").fill("alert cleared")
            await owner.reconnect()
            await expect(page.locator("tbody")).to_contain_text('"quorum"')
            await expect(page.locator("tbody")).not_to_contain_text("holder gone")
