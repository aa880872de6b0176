"""The cluster starts and gets its jobs while the share hangs, and everything recovers with it."""

import asyncio

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.jobs import scheduler
from pyiscsi_target.storage.images.snapshots import list_snapshots
from tests.hung_share.lab import lab_in
from tests.hung_share.share import commit

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


async def request(lab, name, /, **arguments):
    return await asyncio.to_thread(ask, lab.directory / "state", name, **arguments)


async def errors_of_job(lab, name):
    return (await request(lab, "run_backup_job", name=name, wait=True))["errors"]


async def until(condition):
    while not condition():  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0.05)


async def test_backup_job_whose_destination_hangs_fails_and_frees_the_others(tmp_path, monkeypatch):
    """The job hangs while it has the point-in-time copy, and its process cannot even exit."""

    def is_hung(request):
        """From the first write to an image, the destination responds to nothing."""
        is_image_write = request.operation == "write" and request.path.endswith("disks/data.vhdx")
        has_begun = len(lab.share.waiting()) > 1  # that list includes this request
        return is_image_write or (has_begun and request.path.startswith("backups"))

    monkeypatch.setattr(scheduler, "_MINUTE_S", 0.05)
    monkeypatch.setattr(scheduler, "STALL_MINUTES", 10**6)
    with lab_in(tmp_path, has_local_secrets=True) as lab:
        async with lab.serving() as (live, node):
            live.allowed_error = "problem"
            with lab.share.hanging(is_hung):
                job = asyncio.create_task(errors_of_job(lab, "remote"))
                await until(lambda: lab.share.waiting() or job.done())
                with monkeypatch.context() as patch:
                    patch.setattr(scheduler, "STALL_MINUTES", 1)
                    assert "no progress" in (await job)[0]
                await commit(node)
                assert await errors_of_job(lab, "local") == []
                assert await errors_of_job(lab, "hourly") == []
                (alert,) = (await request(lab, "status"))["problems"]
                assert alert["kind"] == "backup_failed"
                assert str(lab.mounted) in alert["text"]
            assert await errors_of_job(lab, "remote") == []
            assert not (await request(lab, "status"))["problems"]


async def test_cluster_starts_and_gets_its_jobs_while_the_share_hangs(tmp_path):
    def snapshots():
        return [snapshot.name for snapshot in list_snapshots(lab.directory / "disks/data.vhdx")]

    with lab_in(tmp_path, has_local_secrets=True) as lab:
        async with lab.serving():
            assert await errors_of_job(lab, "hourly") == []
        old = snapshots()
        with lab.share.hanging():
            async with lab.serving() as (live, node):
                live.allowed_error = ("problem", "disk_not_ready")
                await commit(node)

                backup = await errors_of_job(lab, "local")
                assert sorted(error.split('"')[1] for error in backup) == ["first", "vm"]
                assert await errors_of_job(lab, "hourly") == []
                assert len(snapshots()) == 1
                assert snapshots() != old
                assert str(lab.mounted) in str((await request(lab, "status"))["problems"])
                lab.share.recover()
                await until(lambda: not live.app._disks.not_ready())
