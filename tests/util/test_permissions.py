"""Who gets access to a private directory on Windows, and which directories are never granted."""

import ntpath
from pathlib import PureWindowsPath

import pytest

from pyiscsi_target.util.permissions import is_on_share
from pyiscsi_target.windows.sddl import Access, Descriptor, private_sddl, service_sid
from pyiscsi_target.windows.system_directories import SystemDirectories

SERVICE = service_sid("pyiscsi-target")
ADMIN, USER, COMPUTER, DOMAIN_USERS = (f"S-1-5-21-1-2-3-{one}" for one in (1001, 1002, 1103, 513))
USERS = f"(A;OICIID;0x1200a9;;;BU)(A;OICIID;0x1301bf;;;AU)(A;OICI;FA;;;{DOMAIN_USERS})"
ENVIRONMENT = {
    "SYSTEMROOT": r"C:\Windows",
    "PROGRAMFILES": r"C:\Program Files",
    "PROGRAMDATA": r"C:\ProgramData",
    "USERPROFILE": r"C:\Users\admin",
    "APPDATA": r"C:\Users\admin\AppData\Roaming",
    "PUBLIC": r"C:\Users\Public",
    "PATH": r'C:\Windows;"D:\Tools\bin";.;;F:\\',
    "PSMODULEPATH": r"D:\Modules",
}
SYSTEM = SystemDirectories.find(
    ENVIRONMENT,
    lambda text: PureWindowsPath(ntpath.normpath(text)),
    libraries=[r"D:\Python\Lib"],
    programs=[r"D:\Python"],
)


@pytest.mark.parametrize(
    ("parent", "user", "options", "others"),
    [
        (f"O:BAD:AI{USERS}(A;OICI;FA;;;{USER})", ADMIN, {}, {}),
        (f"O:{DOMAIN_USERS}D:(A;OICI;FA;;;S-1-5-80-0)", ADMIN, {}, {}),
        (f"O:BAD:AI{USERS}(A;OICI;0x1301bf;;;{SERVICE})", ADMIN, {}, {SERVICE: Access.MODIFY}),
        (f"O:BAD:AI(A;;0x1301bf;;;{SERVICE})", ADMIN, {}, {}),
        (f"O:{USER}D:AI{USERS}", ADMIN, {}, {USER: Access.ALL}),
        (f"O:SYD:PAI(A;OICI;FA;;;{ADMIN})", ADMIN, {}, {ADMIN: Access.ALL}),
        (f"O:BAD:AI{USERS}", SERVICE, {"is_elevated": False}, {SERVICE: Access.ALL}),
        (f"O:BAD:{USERS}", ADMIN, {"computer": COMPUTER}, {COMPUTER: Access.MODIFY}),
        ("", USER, {"is_elevated": False}, {USER: Access.ALL}),
    ],
    ids=[
        "no users",
        "no groups",
        "the service",
        "only inheritable entries",
        "the parent's owner",
        "an administrator's profile",
        "created by the service",
        "on a share",
        "unknown parent",
    ],
)
def test_private_directory_allows_the_administrators_and_the_server(parent, user, options, others):
    sddl = private_sddl(Descriptor.parse(parent), user, **{"is_elevated": True, **options})
    private = Descriptor.parse(sddl)
    assert private.is_private
    assert private.rights == private.inheritable
    assert private.rights == {**dict.fromkeys(("SY", "BA", "OW"), Access.ALL), **others}


@pytest.mark.parametrize(
    ("path", "is_system"),
    [
        ("E:\\", True),
        (r"c:\WINDOWS\system32\drivers", True),
        (r"C:\Program Files\Other", True),
        (r"C:\ProgramData", True),
        (r"C:\ProgramData\Microsoft", True),
        (r"C:\Users", True),
        (r"C:\Users\other", True),
        (r"C:\Users\admin\AppData\Roaming\Microsoft\Windows", True),
        (r"C:\Users\admin\Documents", True),
        (r"C:\Users\other\OneDrive\Documents", True),
        (r"C:\Users\other\Documents\WindowsPowerShell", True),
        (r"D:\Dokumente\PowerShell\Modules\New", True),
        (r"C:\Users\other\AppData", True),
        (r"C:\Users\other\AppData\Roaming\Microsoft\Windows\Start Menu\Programs\Startup", True),
        (r"C:\Users\other\AppData\Local\Temp", True),
        (r"C:\Users\other\AppData\Local\Temp\lab", False),
        (r"C:\Users\admin\Documents\lab", False),
        (r"D:\Documents", False),
        (r"D:\Tools", True),
        (r"D:\Tools\bin", True),
        (r"D:\Tools\disks", False),
        (r"D:\Modules\Lab", True),
        (r"D:\Python", True),
        (r"D:\Python\Lib\json", True),
        (r"D:\Python\data", False),
        (r"C:\iSCSIVirtualDisks", False),
        (r"C:\Windows.old", False),
        (r"C:\ProgramData\pyiscsi-target", False),
        (r"C:\ProgramData\Microsoft\Windows\Virtual Hard Disks", False),
        (r"C:\Users\admin\lab", False),
    ],
)
def test_only_dedicated_directories_can_be_granted(path, is_system):
    assert SYSTEM.includes(PureWindowsPath(path)) is is_system


@pytest.mark.parametrize(
    ("root", "entries", "is_unfit"),
    [
        ("E:/", ["pagefile.sys", "System Volume Information", "a.vhdx", "Tools"], False),
        ("c:/", [], True),
        ("F:/", [], True),  # on PATH
        ("E:/", ["Program Files (x86)"], True),
        ("E:/", ["Start.CMD"], True),
    ],
)
def test_root_takes_disks_unless_programs_run_from_it(root, entries, is_unfit):
    assert SYSTEM.is_unfit_root(PureWindowsPath(root), entries) is is_unfit


def test_only_unc_paths_are_on_a_share():
    shares = [r"\\nas\backups", r"\\?\UNC\nas\backups\lab"]
    local = [r"E:\backups", r"\\?\E:\backups", r"\\.\PhysicalDrive1", r"\\?\Volume{1}\backups"]
    assert [path for path in shares + local if is_on_share(PureWindowsPath(path))] == shares
