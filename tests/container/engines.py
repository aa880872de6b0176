"""Docker and buildah behind one interface, so that both run the same tests.

Containers run as in the manual: as the image's user, on the host's network, without capabilities.
"""

import json
import os
import re
import secrets
import signal
import stat
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.container.base_image import CERTIFICATES, TIMEOUT_S, base_image
from tests.support.servers.server import ROOT
from tests.support.system.process import Child, child, run_tool, tool

IMAGE = "localhost/pyiscsi-target-test"
RUN_OPTIONS = ("--network=host", "--cap-drop=ALL")


def _volume_options(volume, backups):
    mounts = {"/config": volume, "/config/backups": backups}
    return [f"--volume={one}:{path}" for path, one in mounts.items() if one is not None]


def _unique_name():
    return f"pyiscsi-target-test-{secrets.token_hex(4)}"


class Container:
    """A started container. `process` has its output, and ends with its exit status."""

    def __init__(self, process: Child, config: dict) -> None:
        self.process = process
        self.config = config

    def execute(self, *command, check=True):
        """Run a command in the container, like `docker exec`."""
        return run_tool([*self._exec_command(), *command], check=check)

    def is_healthy(self) -> bool:
        """Run the image's health check."""
        kind, *command = self.config["Healthcheck"]["Test"]
        assert kind == "CMD"
        return self.execute(*command, check=False).returncode == 0

    def stop(self) -> int:
        """Stop the container like `docker stop`, and return its exit status."""
        self.send_signal(signal.SIGTERM)
        return self.process.wait(timeout_s=70)

    def send_signal(self, number: signal.Signals) -> None:
        raise NotImplementedError

    def _exec_command(self) -> Sequence[str]:
        raise NotImplementedError


# Docker


class DockerContainer(Container):
    def __init__(self, process, config, name):
        super().__init__(process, config)
        self._name = name

    def send_signal(self, number):
        run_tool(["docker", "kill", f"--signal={number.name}", self._name])

    def _exec_command(self):
        return ["docker", "exec", self._name]


class Docker:
    """The real engine, which pulls the real base images."""

    def build(self, context=ROOT, image=IMAGE):
        run_tool(["docker", "build", "--tag", image, context], timeout_s=TIMEOUT_S)

    @contextmanager
    def named_volume(self) -> Iterator[str]:
        name = _unique_name()
        try:
            yield name
        finally:
            run_tool(["docker", "volume", "rm", "--force", name])

    @contextmanager
    def run(
        self, volume, *arguments, image=IMAGE, read_only=True, backups=None
    ) -> Iterator[Container]:
        (details,) = json.loads(run_tool(["docker", "image", "inspect", image]).stdout)
        name = _unique_name()
        options = [
            *RUN_OPTIONS,
            *_volume_options(volume, backups),
            f"--read-only={read_only}".lower(),
        ]
        command = [tool("docker"), "run", "--name", name, *options, image, *arguments]
        try:
            with child(command, merge=True) as process:
                yield DockerContainer(process, details["Config"], name)
        finally:
            run_tool(["docker", "rm", "--force", name])


# buildah


class BuildahContainer(Container):
    def send_signal(self, number):
        os.kill(self._first_process(self.process.pid), number)

    def _exec_command(self):
        user, group = self.config["User"].split(":")
        return [
            *("nsenter", f"--target={self._first_process(self.process.pid)}", "--mount", "--pid"),
            *("--root", "--wd", f"--setuid={user}", f"--setgid={group}"),
            *("/usr/bin/env", "--ignore-environment", *self.config["Env"]),
        ]

    def _first_process(self, pid):
        """Return the descendant of `pid` that is process 1 in the container, or None."""
        try:
            status = Path(f"/proc/{pid}/status").read_text()
        except FileNotFoundError, ProcessLookupError:  # a short-lived helper of the engine
            return None
        if re.search(r"^NSpid:.*\t1$", status, re.MULTILINE):
            return pid
        children = run_tool(["pgrep", "--parent", str(pid)], check=False).stdout.split()
        return next(filter(None, (self._first_process(int(one)) for one in children)), None)


class Buildah:
    """buildah with private storage in `directory`. It never contacts a registry. Requires root."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._command = [
            *(tool("buildah"), "--root", directory / "images", "--runroot", directory / "run"),
            *("--storage-driver=overlay", "--storage-opt=overlay.skip_mount_home=true"),
        ]
        self._runtime = f"--runtime={tool('runc')}"  # crun does not support hybrid cgroups

    def _buildah(self, *arguments):
        return run_tool([*self._command, *arguments], timeout_s=TIMEOUT_S).stdout.strip()

    def _create_base_images(self, context):
        """Provide the `python` images that a Dockerfile starts from, if any."""
        dockerfile = (context / "Dockerfile").read_text(encoding="utf-8")
        tags = re.findall(r"^FROM python:(\S+)", dockerfile, re.MULTILINE)
        if not tags:
            return
        (version,) = {tag.removesuffix("-slim") for tag in tags}
        root = base_image(version)
        base = self._buildah("from", "scratch")
        try:
            run_tool(["cp", "--archive", f"{root}/.", self._buildah("mount", base)])
            self._buildah("config", "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin", base)
            self._buildah("commit", "--format=docker", base, "localhost/base")
        finally:
            self._buildah("rm", base)
        self._buildah("tag", "localhost/base", *(f"docker.io/library/python:{tag}" for tag in tags))

    def build(self, context=ROOT, image=IMAGE):
        self._create_base_images(context)
        # Only Docker's image format has HEALTHCHECK and ONBUILD.
        options = ["--format=docker", "--pull-never", "--jobs=2", "--network=host", self._runtime]
        options += [f"--volume={CERTIFICATES}:{CERTIFICATES}:ro", f"--tag={image}"]
        self._buildah("build", *options, context)
        # Unlike `docker run`, `buildah from` executes ONBUILD, so containers use a copy without it.
        self._buildah("push", "--format=oci", image, f"containers-storage:{image}:oci")

    @contextmanager
    def named_volume(self) -> Iterator[Path]:
        """Like Docker, give a new volume the owner and the mode of the image's mount point."""
        with self._container(IMAGE) as name:
            status = (Path(self._buildah("mount", name)) / "config").stat()
        volume = self._directory / _unique_name()
        volume.mkdir()
        os.chown(volume, status.st_uid, status.st_gid)
        volume.chmod(stat.S_IMODE(status.st_mode))
        yield volume

    @contextmanager
    def run(
        self, volume, *arguments, image=IMAGE, read_only=True, backups=None
    ) -> Iterator[Container]:
        """`read_only` has no effect, because buildah lacks that option."""
        config = json.loads(self._buildah("inspect", "--type=image", image))["Docker"]["config"]
        with ExitStack() as stack:
            name = stack.enter_context(self._container(image))
            command = [
                *self._command,
                "run",
                self._runtime,
                *RUN_OPTIONS,
                *_volume_options(volume, backups),
            ]
            command += [name, "--", *config["Entrypoint"], *(arguments or config["Cmd"])]
            process = stack.enter_context(child(command, merge=True))
            container = BuildahContainer(process, config)
            try:
                yield container
            finally:
                if process.running:
                    process.stop()  # buildah kills the container, and cleans up

    @contextmanager
    def _container(self, image):
        name = self._buildah("from", "--pull-never", "--name", _unique_name(), f"{image}:oci")
        try:
            yield name
        finally:
            self._buildah("rm", name)
