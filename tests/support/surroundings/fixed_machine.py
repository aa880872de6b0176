"""Fixed values for what the package reads from the machine, in the tests and their child processes.

    container       none
    systemd         has not started this process, and has no units, so no service is installed
    identity        no machine ID
    /etc/fstab      empty
    addresses       only 127.0.0.1, and no default route
    proxies         none for this machine; downloads still use them
    home directory  temporary, with only the settings of the tools that download
    umask           022
    terminal        an xterm of unknown size, with no color settings and no display
    locale, time    C.UTF-8 and UTC

A test that needs another value sets it. In its own mount namespace, a process sees the real units
and fstab, and in its own network namespace, a thread sees the real addresses. A child that ignores
`PYTHONPATH` gets only the variables and the umask.

The user, the host name, the busy ports, IPv6, the resource limits, the file systems and the calls
in `os` are real. `scripts/test-other-machine` varies them.

Every child imports this module, so it imports only what Python has already loaded.
"""

import os
import sys
import time

DIRECTORY = os.path.dirname(__file__)
_NAMESPACES = "PYISCSI_TEST_NAMESPACES"  # the variable that lists those of the test run

# The environment

_UNSET_PREFIXES = ("PYISCSI_TARGET_", "_PYISCSI_TARGET_", "LC_", "SSH_", "SUDO_")
_UNSET = (
    "KUBERNETES_SERVICE_HOST",
    "INVOCATION_ID", "JOURNAL_STREAM", "NOTIFY_SOCKET", "STATE_DIRECTORY", "SYSTEMD_EXEC_PID",
    "COLUMNS", "LINES", "COLORTERM", "FORCE_COLOR", "NO_COLOR", "PYTHON_COLORS",
    "TTY_COMPATIBLE", "TTY_INTERACTIVE", "BROWSER", "DISPLAY", "WAYLAND_DISPLAY",
    "LANGUAGE", "PYTHONIOENCODING", "PYTHONUNBUFFERED", "PYTHONUTF8",
    "MAKEFLAGS", "MAKELEVEL",
)  # fmt: skip
_NEVER_PROXIED = "localhost,127.0.0.1,127.0.0.0/8,::1,.invalid"
_TOOL_SETTINGS = (
    ".condarc", ".config", ".docker", ".gitconfig", ".mambarc", ".netrc", ".npmrc", ".pip",
)  # fmt: skip


def fix_machine(home):
    """Apply all values to this process and its future children. `home` is an empty directory."""
    for name in [*os.environ, *_UNSET]:
        if name in _UNSET or name.startswith(_UNSET_PREFIXES):
            os.environ.pop(name, None)
            os.unsetenv(name)  # readline sets the terminal's size without updating `os.environ`
    os.environ.update(LANG="C.UTF-8", TERM="xterm")
    _bypass_proxies()
    if sys.platform != "win32":  # it has no `tzset`, and ignores HOME
        os.environ["TZ"] = "UTC0"
        time.tzset()
        _replace_home(home)
    os.umask(0o022)
    os.environ[_NAMESPACES] = f"{_namespace('mnt')} {_namespace('net')}"
    os.environ["PYTHONPATH"] = _search_path(os.environ.get("PYTHONPATH", ""))
    patch_modules()


def child_environment(variables):
    """Return the environment with these changes. A new `PYTHONPATH` keeps the fixed values."""
    environment = {**os.environ, **variables}
    is_for_linux = variables.get("PYTHONPATH", "").startswith("/")  # and not for Wine
    if is_for_linux and _NAMESPACES in os.environ:  # the benchmark uses the real machine
        environment["PYTHONPATH"] = _search_path(variables["PYTHONPATH"])
    return environment


def _search_path(first):
    return f"{first}{os.pathsep}{DIRECTORY}" if first else DIRECTORY


def _bypass_proxies():
    hosts = os.environ.get("no_proxy") or os.environ.get("NO_PROXY", "")
    if hosts != "*":
        hosts = f"{_NEVER_PROXIED},{hosts}".rstrip(",")
    os.environ.update(no_proxy=hosts, NO_PROXY=hosts)


def _replace_home(home):
    real_home = home.home()
    for name in _TOOL_SETTINGS:
        if os.path.exists(real_home / name):
            (home / name).symlink_to(real_home / name)
    os.environ.setdefault("XDG_CACHE_HOME", str(real_home / ".cache"))  # it has the guest images
    os.environ.update(HOME=str(home), XDG_STATE_HOME=str(home / ".local/state"))


# Files and addresses


def _namespace(kind):
    try:
        return os.readlink(f"/proc/thread-self/ns/{kind}")
    except OSError:  # not Linux
        return ""


def _has_own_namespace(kind):
    return _namespace(kind) not in os.environ.get(_NAMESPACES, "")


def _replace_on_shared_network(module, name, result):
    real = getattr(module, name, None)  # an earlier release may lack it

    def fixed(*arguments, **options):
        if _has_own_namespace("net"):
            return real(*arguments, **options)
        return result

    setattr(module, name, fixed)


def _fix_adapters(module):
    loopback = module.Adapter("lo", "lo", [module.IP("127.0.0.1", 8, "lo")])
    _replace_on_shared_network(module, "get_adapters", [loopback])


def _fix_container_and_route(module):
    module.CONTAINER_MARKERS = ()
    _replace_on_shared_network(module, "_default_route_address", None)


def _fix_machine_id(module):
    module._MACHINE_IDS = ()


def _fix_fstab(module):
    if not _has_own_namespace("mnt"):
        module.FSTAB = module.Path(os.devnull)


def _fix_units(module):
    if not _has_own_namespace("mnt"):
        module.DIRECTORIES = (module.Path("/nonexistent/etc/systemd/system"),)


def _fix_packaged_unit(module):
    if not _has_own_namespace("mnt"):
        module.UNIT = module.Path("/nonexistent/pyiscsi-target.service")


_PATCHES = {
    "ifaddr": _fix_adapters,
    "pyiscsi_target.linux.debian_service": _fix_packaged_unit,
    "pyiscsi_target.linux.mount_table": _fix_fstab,
    "pyiscsi_target.linux.unit_files": _fix_units,
    "pyiscsi_target.server.identity.clone_detection": _fix_machine_id,
    "pyiscsi_target.server.local_addresses": _fix_container_and_route,
}


def patch_modules():
    """Patch the modules that are loaded, and each of the others when it is imported."""
    for name, patch in _PATCHES.items():
        if name in sys.modules:
            patch(sys.modules[name])
    sys.meta_path.insert(0, _PatchingFinder())


class _PatchingFinder:
    def find_spec(self, name, path, target=None):
        if name not in _PATCHES:
            return None
        from importlib.machinery import PathFinder

        spec = PathFinder.find_spec(name, path, target)
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            _PATCHES[name](module)

        spec.loader.exec_module = execute_and_patch
        return spec
