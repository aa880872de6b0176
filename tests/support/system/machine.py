"""Describe the hardware and software that measured figures depend on."""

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


def _output(*command: str) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
    except OSError:
        return ""
    return done.stdout.strip()


def _packages(*names: str) -> str:
    return _output("dpkg-query", "-W", "-f", "${Package} ${Version}, ", *names).rstrip(", ")


def _version_of_the_tree() -> str:
    commit = _output("git", "-C", str(ROOT), "rev-parse", "--short", "HEAD") or "no commit"
    dirty = _output("git", "-C", str(ROOT), "status", "--porcelain", "--", "pyiscsi_target")
    return f"{commit}, with local changes" if dirty else commit


def processor() -> str:
    """Return the CPU's name, with the family and model that identify it in a virtual machine."""
    name = _first_match("/proc/cpuinfo", r"model name\s*: (.*)") or platform.machine()
    family = _first_match("/proc/cpuinfo", r"cpu family\s*: (.*)")
    model = _first_match("/proc/cpuinfo", r"model\s*: (.*)")
    return f"{name} ({family}/{model})" if family else name


def kernel_version(release: str) -> str:
    """Return a kernel's version without its local suffix: "6.1.0" for "6.1.0-18-amd64"."""
    return re.split(r"[^\d.]", release)[0].rstrip(".")


def is_optimized(prefix: str, configure_arguments: str) -> bool:
    """Return whether a Python was built with profile-guided optimization.

    Distributions enable it, but Debian's Python does not report that.
    """
    return prefix == "/usr" or "--enable-optimizations" in configure_arguments


def python_warning() -> str:
    """Return a warning if this is an unoptimized build of Python, or an empty string."""
    if is_optimized(sys.base_prefix, sysconfig.get_config_var("CONFIG_ARGS") or ""):
        return ""
    return (
        f"{sys.base_prefix}: this Python was built without --enable-optimizations, and needs 13 to"
        " 18% more CPU time. For comparable figures, remove .venv and recreate it with another"
        " Python: make PYTHON=/path/to/python3.15 dev"
    )


def machine(images: Path) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each property of the test system."""
    memory_kib = int(_first_match("/proc/meminfo", r"MemTotal:\s+(\d+)") or 0)
    system = _first_match("/etc/os-release", r'PRETTY_NAME="([^"]*)"')
    python = f"{sys.implementation.name} {sys.version.split()[0]}"
    if python_warning():
        python += ", built without optimizations"
    yield "date", datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d %H:%M UTC")
    yield "commit", _version_of_the_tree()
    yield "processor", f"{os.cpu_count()} x {processor()}"
    yield "memory", f"{memory_kib / (1 << 20):.0f} GiB"
    yield "system", f"{system}, Linux {kernel_version(platform.release())}, {python}"
    yield "file system", _output("findmnt", "--noheadings", "--output=FSTYPE", f"--target={images}")
    yield "programs", _packages("tgt", "libiscsi-bin", "qemu-utils")
