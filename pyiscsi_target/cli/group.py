"""A command group that suggests the right command for names that other tools use."""

import click

_SUGGESTIONS = {
    "add": "disk add",
    "admit": "allow",
    "attach": "disk attach",
    "clone": "disk clone",
    "create": "disk create",
    "detach": "disk detach",
    "disks": "disk list",
    "initiators": "initiator list",
    "list": "target list",
    "log": "events",
    "logs": "events",
    "password": "target secret",
    "resize": "disk resize",
    "run": "serve",
    "snapshot": "disk snapshot",
    "start": "serve",
    "targets": "target list",
    "disk copy": "disk clone",
    "disk delete": "disk detach",
    "disk expand": "disk resize",
    "disk extend": "disk resize",
    "disk grow": "disk resize",
    "disk remove": "disk detach",
    "disk rollback": "disk restore",
    "initiator add": "allow",
    "initiator allow": "allow",
    "initiator deny": "deny",
    "initiator remove": "deny",
    "target chap": "target secret",
    "target create": "target add",
    "target delete": "target remove",
    "target password": "target secret",
}


class Group(click.Group):
    """A group that suggests the right command when it is given an unknown one."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        group = "" if ctx.parent is None else f"{self.name} "
        suggestion = _SUGGESTIONS.get(f"{group}{args[0].lower()}")
        if suggestion is not None and self.get_command(ctx, args[0]) is None:
            ctx.fail(f"No such command {group + args[0]!r}; use: pyiscsi-target {suggestion}")
        return super().resolve_command(ctx, args)
