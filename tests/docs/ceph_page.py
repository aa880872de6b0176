"""Run the commands in the manual's page "Serving Ceph RBD images" against a real cluster.

`python -m tests.docs.ceph_page`, as root, needs `unshare --mount --net`: the page uses `/etc/ceph`
and the default port.
"""

import shutil
from pathlib import Path

from scripts.deletion import temporary_directory
from tests.docs.guide import chapters
from tests.docs.test_examples import FILE_NAME, Reader
from tests.support.ceph.cluster import running_ceph
from tests.support.system.process import run_tool

BLOCKS = chapters.BLOCKS["how-to/ceph.md"]


def _main():
    run_tool(["ip", "link", "set", "lo", "up"])
    with temporary_directory() as name:
        folder, etc = Path(name) / "reader", Path(name) / "etc"
        for each in (folder, etc, Path(name) / "ceph"):
            each.mkdir()
        with running_ceph(Path(name) / "ceph", has_keys=True) as cluster:
            conf = cluster.conf.read_text(encoding="utf-8")
            keyring = cluster.conf.with_name("keyring")
            conf = conf.replace(f"keyring = {keyring}\n", "")
            (etc / "ceph.conf").write_text(conf, encoding="utf-8")
            shutil.copy(keyring, etc / "ceph.client.admin.keyring")
            run_tool(["mount", "--bind", etc, "/etc/ceph"])
            reader = Reader(folder)
            try:
                _follow(reader, etc)
            finally:
                reader.stop_server()


def _follow(reader, etc):
    reader.run("pyiscsi-target disk create data.vhdx --size 64MiB")
    for language, text in BLOCKS:
        if language == "toml" and (name := FILE_NAME.match(text)):
            reader.write(name[1], text)
        elif language == "sh":
            reader.run(text)
            if "ceph auth" in text:  # the rest runs on another machine, without this key
                (etc / "ceph.client.admin.keyring").unlink()
    reader.run("pyiscsi-target serve config.toml")
    reader.run("pyiscsi-target status config.toml >status; grep monday status")
    _roll_back_expanded_disk(reader)
    print("all commands work")


def _roll_back_expanded_disk(reader):
    """Follow the page's instructions for rolling back an expanded disk."""
    reader.run("pyiscsi-target disk resize data 200GiB --config config.toml")
    reader.run(next(text for _, text in BLOCKS if "rbd snap rollback" in text))
    reader.run("pyiscsi-target serve config.toml")
    reader.run("pyiscsi-target status config.toml >status || true; grep truncated status")
    reader.run("grep ^Critical status")
    reader.run("rbd resize rbd/data --size 200G --id iscsi")
    # Wait for the alert to end. Its event stays in the report.
    reader.run("while pyiscsi-target status config.toml | grep ^Critical; do :; done")


if __name__ == "__main__":
    _main()
