"""The commands that connect a host to a target, ready to paste."""

import re
import shlex
from collections.abc import Iterator, Sequence

from ..config.model import ChapConfig, TargetConfig, is_pattern
from ..config.values import Endpoint
from ..iscsi.constants import ISCSI_PORT
from ..server.local_addresses import address, in_container
from ..server.running_config import RunningConfig
from .control import ControlError, Json

_WILDCARDS = ("0.0.0.0", "::")
_UNKNOWN = "ADDRESS"
_QEMU = "iqn.2008-11.org.linux-kvm"  # what QEMU calls itself by default

_PLAIN = re.compile(r"[A-Za-z0-9._-]+")  # the same in all shells, and in URLs


def connect_lines(
    name: str, target: TargetConfig, portals: Sequence[Endpoint], *, has_two_gateways: bool = False
) -> Iterator[str]:
    """The lines for Windows, Linux and QEMU. Their titles are comments in all shells."""
    portal = min(portals, key=lambda portal: ":" in portal.host)  # IPv4, if there is one
    host = portal.host
    if host in _WILDCARDS:
        host = _UNKNOWN if in_container() else address(host)
    default = portal.port == ISCSI_PORT
    place = host if default and ":" not in host else str(Endpoint(host, portal.port))
    # If initiators have passwords of their own, the lines are for the first of them.
    own = None if target.chap else next((rule for rule in target.initiators if rule.chap), None)
    chap = next(reversed((own or target).chap), None)  # the newest one

    yield "# Windows PowerShell, as administrator"
    yield "Set-Service MSiSCSI -StartupType Automatic; Start-Service MSiSCSI"
    port = "" if default else f" -TargetPortalPortNumber {portal.port}"
    yield f"New-IscsiTargetPortal -TargetPortalAddress {host}{port}"
    login = (
        f" -AuthenticationType ONEWAYCHAP -ChapUsername {_powershell(chap.user)} -ChapSecret SECRET"
        if chap
        else ""
    )
    yield f"Connect-IscsiTarget -NodeAddress {name} -IsPersistent $true{login}"
    if has_two_gateways:
        yield "Set-MPIOSetting -NewPDORemovePeriod 60  # only with MPIO; then restart Windows"

    yield "# Linux, as root, with open-iscsi"
    yield f"iscsiadm -m discovery -t sendtargets -p {place}"
    node = f"iscsiadm -m node -T {name}"
    if not has_two_gateways:  # hosts log in to both
        node += f" -p {place}"
    if chap:
        for key, value in (("authmethod", "CHAP"), ("username", chap.user), ("password", "SECRET")):
            yield f"{node} -o update -n node.session.auth.{key} -v {shlex.quote(value)}"
    yield f"{node} --login"
    if has_two_gateways:
        yield "# Then set no_path_retry to 12 in the defaults of /etc/multipath.conf"

    admitted = any(
        rule.address or is_pattern(rule.name or "") or rule.name == _QEMU
        for rule in target.initiators
    )
    yield "# QEMU" if admitted else f"# QEMU, after you have admitted its name: {_QEMU}"
    lun = min(target.luns, default=0)
    yield _qemu(f"{place}/{name}/{lun}", chap)

    if chap:
        yield f"# SECRET is in {chap.secret.path}" + (f", for {own}" if own else "")
    if host == _UNKNOWN:
        yield f"# {host} is the address of the machine that runs this container"


async def answer_connect(service: RunningConfig, request: Json) -> Json:
    """The `lines` that connect a host to a `target`."""
    config, name = service.config, str(request.get("target"))
    if name not in config.targets:
        raise ControlError(f"no target {name!r}; the server has: {', '.join(config.targets)}")
    reached = [portal.endpoint for portal in service.portals]
    portals = config.server.advertise or reached or config.server.portals
    lines = connect_lines(
        name, config.targets[name], portals, has_two_gateways=bool(config.gateways)
    )
    return {"lines": [*lines]}


def _powershell(text: str) -> str:
    """The text as one word of PowerShell, where curly quotes are quotes, too."""
    if _PLAIN.fullmatch(text):
        return text
    return "'" + re.sub("(['\u2018\u2019\u201a\u201b])", r"\1\1", text) + "'"


def _qemu(url: str, chap: ChapConfig | None) -> str:
    """The command for a disk. libiscsi decodes no `%20` in the name of a URL's user."""
    if chap is None:
        return f"qemu-img info iscsi://{url}"
    if _PLAIN.fullmatch(chap.user):
        return f"qemu-img info iscsi://{chap.user}%SECRET@{url}"
    user = f"LIBISCSI_CHAP_USERNAME={shlex.quote(chap.user)}"
    return f"{user} LIBISCSI_CHAP_PASSWORD=SECRET qemu-img info iscsi://{url}"
