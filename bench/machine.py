"""The facts about this machine that the figures depend on."""

import datetime
import os
import platform
import re
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

from tests.support.servers.server import ROOT


def _first_match(path: str, pattern: str) -> str:
    try:
        match = re.search(pattern, Path(path).read_text("utf-8"))
    except OSError:
        return ""
    return match[1].strip() if match else ""


def _said(*command: str) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
    except OSError:
        return ""
    return done.stdout.strip()


def _packages(*names: str) -> str:
    return _said("dpkg-query", "-W", "-f", "${Package} ${Version}, ", *names).rstrip(", ")


def _version_of_the_tree() -> str:
    commit = _said("git", "-C", str(ROOT), "rev-parse", "--short", "HEAD") or "no commit"
    dirty = _said("git", "-C", str(ROOT), "status", "--porcelain", "--", "pyiscsi_target")
    return f"{commit}, with local changes" if dirty else commit


def processor() -> str:
    """Its name. In virtual machines only the numbers tell the generation."""
    name = _first_match("/proc/cpuinfo", r"model name\s*: (.*)") or platform.machine()
    family = _first_match("/proc/cpuinfo", r"cpu family\s*: (.*)")
    model = _first_match("/proc/cpuinfo", r"model\s*: (.*)")
    return f"{name} ({family}/{model})" if family else name


def is_optimized(prefix: str, configure_arguments: str) -> bool:
    """Whether a Python was built with the optimizations that take long to build.

    Distributions have them, but Debian's Python does not tell how it was built.
    """
    return prefix == "/usr" or "--enable-optimizations" in configure_arguments


def python_warning() -> str:
    """What to say if the measured servers run on a slow build of Python, or nothing."""
    if is_optimized(sys.base_prefix, sysconfig.get_config_var("CONFIG_ARGS") or ""):
        return ""
    return (
        f"{sys.base_prefix}: this Python was built without --enable-optimizations, and needs 13 to"
        " 18 % more CPU time. For comparable figures, remove .venv, and make it with another"
        " Python: make PYTHON=/usr/bin/python3 dev"
    )


def machine(images: Path) -> Iterator[tuple[str, str]]:
    """Return the facts with their names."""
    memory_kib = int(_first_match("/proc/meminfo", r"MemTotal:\s+(\d+)") or 0)
    system = _first_match("/etc/os-release", r'PRETTY_NAME="([^"]*)"')
    python = f"{sys.implementation.name} {sys.version.split()[0]}"
    if python_warning():
        python += ", built without optimizations"
    yield "date", datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d %H:%M UTC")
    yield "commit", _version_of_the_tree()
    yield "processor", f"{os.cpu_count()} x {processor()}"
    yield "memory", f"{memory_kib / (1 << 20):.0f} GiB"
    yield "system", f"{system}, Linux {platform.release()}, {python}"
    yield "file system", _said("findmnt", "--noheadings", "--output=FSTYPE", f"--target={images}")
    yield "programs", _packages("tgt", "libiscsi-bin", "qemu-utils")
