"""After an access command, the next login does what the command said, or the command says why not.

Each case draws an ACL, perhaps a pending edit and a session, and runs commands on them. Real logins
before and after each command are the judge. The test has its own matcher.
"""

import asyncio
import copy
import itertools
import random
from contextlib import AsyncExitStack
from fnmatch import fnmatchcase
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import NamedTuple

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import Credentials, Initiator, LoginRefused, Portal, Session
from pyiscsi_target.iscsi.constants import LoginStatus
from tests.support.frontends.commands import result_of
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

NAMES = [f"iqn.2026-11.lab.example:{name}" for name in ("sql1", "sql2", "web1")]
ADDRESSES = ["127.0.1.1", "127.0.1.2", "127.0.2.1"]
PATTERNS = ["*", "iqn.2026-11.lab.example:sql*", "iqn.*1"]
NETWORKS = ["127.0.1.0/24", "127.0.0.0/16"]
NODE, NETWORK = NAMES[0], NETWORKS[0]
SIMPLE_ENTRIES = [*NAMES, *NAMES, *ADDRESSES[:2], *PATTERNS, *NETWORKS]
ENTRIES = [*SIMPLE_ENTRIES, f"{NODE} at {NETWORK}", f"{PATTERNS[1]} at {ADDRESSES[0]}"]
DISKS = {name: {"path": "ram:", "size": MIB} for name in "abc"}
LUN_MAPS = [{0: "a"}, {0: "a", 2: "c"}]  # a disk always has the same LUN
NO_SECRET = frozenset({None})
CHOSEN = "a-chosen-secret"


class Access(NamedTuple):
    """What a login gets. A denied one has None instead."""

    credentials: frozenset
    luns: frozenset


def chap(user):
    return {"user": user, "secret_file": f"config.chap-secret-{len(user)}"}  # as if generated


def selector(entry):
    parts = entry.split(" at ")
    return {"address" if part[0].isdigit() else "name": part for part in parts}


def matches(entry, login):
    wanted = {"name": "*", "address": "0.0.0.0/0"} | selector(entry)
    is_inside = ip_address(login[1]) in ip_network(wanted["address"])
    return is_inside and fnmatchcase(login[0], wanted["name"])


def is_node(entry):
    return not {*selector(entry).values()}.isdisjoint(NAMES + ADDRESSES)


def draw_settings(draw):
    settings = {}
    if draw.random() < 0.3:
        settings["chap"] = chap(draw.choice(["own", "other"]))
    if draw.random() < 0.2:
        settings["luns"] = draw.choice(LUN_MAPS)
    return settings


def draw_target(draw):
    acl = {entry: draw_settings(draw) for entry in draw.sample(ENTRIES, draw.randint(2, 5))}
    return {"acl": acl, "users": draw.choice([[], [], ["cluster"], ["other", "cluster"]])}


def draw_edit(draw, target):
    edited = copy.deepcopy(target)
    for kind in draw.sample(["add", "add", "remove", "change", "chap", "chap", "order", "name"], 2):
        acl = edited["acl"]
        if kind in ("add", "change"):
            acl[draw.choice(ENTRIES if kind == "add" else [*acl])] = draw_settings(draw)
        elif kind == "remove" and len(acl) > 1:
            del acl[draw.choice([*acl])]
        elif kind == "chap":
            edited["users"] = draw.choice([[], ["own"], ["cluster", "own"]])
        elif kind == "order":
            edited["acl"] = dict(reversed(acl.items()))
        elif kind == "name":
            edited["name"] = f"{TARGET}2"
    return edited


class Lab:
    """A server, what its user believes that the file allows, and what logins last got."""

    def __init__(self, live, directory, monkeypatch):
        self.live, self.directory = live, directory
        loop = asyncio.get_running_loop()
        connect = loop.create_connection
        monkeypatch.setattr(
            loop, "create_connection", lambda *to: connect(*to, local_addr=(self.source, 0))
        )

    def write(self, target, **server):
        self.target, self.name = copy.deepcopy(target), target.get("name", TARGET)
        self.acl = self.target["acl"]
        rules = [
            selector(entry) | settings if settings or " " in entry else entry
            for entry, settings in self.acl.items()
        ]
        table = {"luns": {0: "a", 1: "b"}, "initiators": rules}
        if target["users"]:
            table["chap"] = [*map(chap, target["users"])]
        config_of(self.directory, disks=DISKS, targets={self.name: table}, server=server)

    async def start(self, target):
        self.history, self.is_refused, self.session = [target], False, None
        self.credentials = {(user, user.ljust(14, "!")) for user in ("own", "other", "cluster")}
        for file in self.directory.glob("*secret*"):
            file.unlink()
        for user, secret in self.credentials:
            (self.directory / chap(user)["secret_file"]).write_text(secret)
        self.write(target)
        assert (await asyncio.to_thread(ask, self.directory / "state", "reload"))["applied"]
        self.access = await self.survey()

    def connect(self, login, credential):
        name, self.source = login
        credentials = credential and Credentials(credential[0], credential[1].encode())
        initiator = Initiator(name, credentials=credentials)
        return Session.connect(Portal(*self.live.address()), TARGET, initiator)

    async def access_of(self, login):
        accepted, luns = set(), None
        for credential in (None, *self.credentials):
            try:
                async with self.connect(login, credential) as session:
                    luns = frozenset(await session.report_luns())
            except LoginRefused as error:
                if error.status != LoginStatus.AUTHENTICATION_FAILURE:
                    return None
                continue
            accepted.add(credential)
            if credential is None:
                break
        return Access(frozenset(accepted), luns)

    async def survey(self):
        logins = itertools.product(NAMES, ADDRESSES)
        return {login: await self.access_of(login) for login in logins}

    async def run(self, *words, stdin=None):
        """Return each login with its access before and after a command, unless that fails."""
        file = self.directory / "config.toml"
        text = file.read_text()
        self.result = await result_of(file, *words, stdin=stdin)
        self.warnings = "\n".join(self.result["warnings"])
        self.history.append((words, self.warnings, self.result["errors"]))
        self.new = ("new", CHOSEN)
        if self.result.get("secret_file"):
            secret = await asyncio.to_thread(Path(self.result["secret_file"]).read_text)
            self.new = self.result["user"], secret.strip()
        if stdin or self.result.get("secret_file"):
            self.credentials.add(self.new)
        before, self.access = self.access, await self.survey()
        served = self.live.app.running.config.targets[TARGET]
        for table in (served, *served.initiators):
            assert all(one.secret.path.exists() for one in table.chap)
        if not self.result["ok"]:
            is_in_use = words == ("target", "secret") and self.result["error_kind"] == "in_use"
            assert self.is_refused or (is_in_use and self.session)
            assert (self.access, file.read_text()) == (before, text)
            return []
        return [(login, before[login], self.access[login]) for login in before]

    def explanation(self, login, *named):
        """Return the warnings that quote an entry that matches the login, other than `named`."""
        quoted = [f"'{entry}'" for entry in {*ENTRIES} - {*named} if matches(entry, login)]
        lines = self.warnings.splitlines()
        return " ".join(line for line in lines if any(entry in line for entry in quoted))

    def is_elsewhere(self, entry, login):
        """Return whether the session of the node `entry` shows that this login is not the node."""
        is_known = is_node(entry) and self.session and matches(entry, self.session)
        return is_known and login != self.session

    def require_announced(self, login, before, after):
        explanation = self.explanation(login)
        if after.credentials != before.credentials:
            assert ("no CHAP" if after.credentials == NO_SECRET else "CHAP secret") in explanation
        if after.luns != before.luns:
            assert ("more disks" if after.luns - before.luns else "LUN map") in explanation

    # The commands, and what each must do

    async def allow(self, entry):
        for login, before, after in await self.run("allow", entry):
            self.acl.setdefault(entry, {})
            assert after == before or (before is None and matches(entry, login))
            if matches(entry, login) and not self.is_elsewhere(entry, login):
                assert after is not None
                if is_node(entry) and not self.acl[entry] and after.luns != {0, 1}:
                    assert self.explanation(login, entry)

    async def deny(self, entry):
        removed = [one for one in ENTRIES if entry in (one, selector(one).get("name"))]
        for login, before, after in await self.run("deny", entry):
            self.acl = {one: its for one, its in self.acl.items() if one not in removed}
            if not matches(entry, login) or before is None:
                assert after == before
            elif after is None:
                is_named = selector(entry).get("name") == login[0]
                assert is_named or not any(matches(one, login) for one in self.acl)
            elif not any(self.is_elsewhere(one, login) for one in removed):
                assert self.explanation(login, entry) or not is_node(entry)
                self.require_announced(login, before, after)

    async def replace(self, *entries):
        options = [word for entry in entries for word in ("--allow", entry)] or ["--deny-all"]
        narrowed = [one for one in self.acl if " " in one and selector(one)["name"] in entries]
        kept = {*narrowed, *({*entries} & {*self.acl})}
        kept |= {*entries} - {selector(one)["name"] for one in narrowed}
        for login, before, after in await self.run("target", "change", self.name, *options):
            self.acl = {entry: self.acl.get(entry, {}) for entry in sorted(kept)}
            assert (after is not None) == any(matches(entry, login) for entry in kept)
            if before and after and not self.session:
                self.require_announced(login, before, after)

    def change_entry(self, entry, *options, stdin=None):
        return self.run("target", "change", self.name, "--initiator", entry, *options, stdin=stdin)

    async def set_own_secret(self, entry):
        must_move = entry in NAMES and not any(self.acl.values()) and not self.is_refused
        options = ("--chap-user", "new", "--chap-stdin")
        for login, before, after in await self.change_entry(entry, *options, stdin=CHOSEN):
            self.acl[entry]["chap"] = True
            if not matches(entry, login):
                assert after == before
            elif after != before._replace(credentials={self.new}):
                assert after == before
                assert self.explanation(login, entry)
                assert not must_move

    async def remove_own_secret(self, entry):
        for login, before, after in await self.change_entry(entry, "--chap", "off"):
            if after != before:
                assert matches(entry, login)
                assert after.luns == before.luns
                assert "CHAP" in self.warnings

    async def set_limit(self, entry):
        for _, before, after in await self.change_entry(entry, "--set", "max_iops=9000"):
            self.acl[entry]["max_iops"] = True
            assert after == before

    async def change_secret(self, option):
        words = ("target", "secret", *option.split())
        if option == "--chap-stdin":
            words = ("target", "change", self.name, "--chap-user", "new", option)
        for login, before, after in await self.run(*words, stdin=CHOSEN * ("stdin" in option)):
            self.target["users"] = self.result.get("chap_users", ["new"])
            if before is None or (after == before and self.explanation(login)):
                assert after == before
                continue
            assert after.luns == before.luns
            if option == "--remove":
                assert after.credentials == NO_SECRET
            elif option == "--keep-old":
                assert after.credentials - before.credentials == {self.new}
            elif option == "--drop-old":
                assert [user for user, _ in after.credentials] == self.target["users"]
            else:
                assert after.credentials == {self.new}

    async def disable_and_enable(self):
        before = self.access
        for _, _, after in await self.run("target", "disable", self.name, "--force"):
            assert after is None
        for login, _, after in await self.run("target", "enable", self.name):
            assert after == before[login]

    async def set_discovery_secret(self):
        words = ("settings", "change", "--discovery-stdin")
        for _, before, after in await self.run(*words, stdin=CHOSEN):
            assert after == before
            assert self.live.app.running.config.server.discovery.chap

    def draw_command(self, draw):
        users = len(self.target["users"])
        options = [
            "--keep-old",
            "--chap-stdin",
            *(["--drop-old"] if users > 1 else ["", "--stdin"]),
        ]
        commands = [
            (self.allow, draw.choice(SIMPLE_ENTRIES)),
            (self.replace, *draw.sample(SIMPLE_ENTRIES, draw.randint(0, 3))),
            (self.change_secret, draw.choice(options)),
            (self.change_secret, "--remove" if users else ""),
            (draw.choice([self.disable_and_enable, self.set_discovery_secret]),),
        ]
        of_entry = [self.deny, self.set_own_secret] * 2 + [self.remove_own_secret, self.set_limit]
        if self.acl:
            commands += [(command, draw.choice([*self.acl])) for command in of_entry]
        return draw.choice(commands)

    async def run_case(self, draw):
        target = draw_target(draw)
        await self.start(target)
        if draw.random() < 0.4:
            self.write(draw_edit(draw, target), poll_us=7)  # which needs a restart
            self.is_refused = True
            self.history.append(copy.deepcopy(self.target))
        elif draw.random() < 0.3:
            self.write(target, max_connections=500)
        for _ in range(1 if self.is_refused else 3):
            async with AsyncExitStack() as sessions:
                self.session, login = None, draw.choice([*self.access])
                if self.access[login] and draw.random() < 0.3:
                    await self.stay_connected(login, sessions)
                command, *arguments = self.draw_command(draw)
                await command(*arguments)

    async def stay_connected(self, login, sessions):
        connecting = self.connect(login, min(self.access[login].credentials))
        session = await sessions.enter_async_context(connecting)
        self.session = login
        self.history.append(login)
        session.on_message = lambda _: session.drop()  # or a revocation would wait for it


@pytest.fixture
async def lab(tmp_path, monkeypatch):
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        lab = Lab(live, tmp_path, monkeypatch)
        yield lab
        print(*lab.history, sep="\n")  # pytest shows the last case after a failure


EXAMPLES = {
    "secret behind a network": ({NETWORK: {}, NODE: {}}, [(Lab.set_own_secret, NODE)]),
    "deny behind a network": ({NETWORK: {}, NODE: {}}, [(Lab.deny, NODE)]),
    "deny ahead of a network": (
        {NODE: {"chap": chap("own"), "luns": LUN_MAPS[0]}, NETWORK: {}},
        [(Lab.deny, NODE)],
    ),
    "from a pattern to names": ({"*": {}}, [(Lab.allow, NODE), (Lab.deny, "*")]),
    "limit on a hidden secret": ({"*": {}, NODE: {"chap": chap("own")}}, [(Lab.set_limit, NODE)]),
    "limit behind a secret": (
        {NETWORK: {}, "*": {"chap": chap("own")}, NODE: {}},
        [(Lab.set_limit, NODE)],
    ),
}


@pytest.mark.slow(after=2)
@pytest.mark.exhaustive(after=len(EXAMPLES) + 3)
@pytest.mark.parametrize("case", [*EXAMPLES, *range(60)])
async def test_next_login_does_what_the_command_said(lab, case):
    if case in EXAMPLES:
        acl, commands = EXAMPLES[case]
        await lab.start({"acl": acl, "users": []})
        for command, entry in commands:
            await command(lab, entry)
        return
    draw = random.Random(case)
    for _ in range(10):
        await lab.run_case(draw)
