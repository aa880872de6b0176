"""A saved node that resumes after a restore is told how it can write again."""

from tests.support.scenarios.stale_hosts import Lab, write


async def test_alert_for_a_resumed_node_names_the_restore_that_lets_it_write(tmp_path, monkeypatch):
    lab = Lab(tmp_path, monkeypatch)
    async with lab.serving():
        await lab.leave(await lab.connect())
        await lab.run("disk snapshot monday data logs")
        await lab.run("disk restore monday data logs")
        node = await lab.connect()
        assert not await write(node)
        (alert,) = lab.alerts()
        assert alert["remedy"].index("Restart") < alert["remedy"].index("--with-reservations")
        await lab.leave(node)
        await lab.run("disk restore monday data logs --with-reservations")
        assert await write(await lab.connect())
