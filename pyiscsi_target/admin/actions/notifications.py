"""The actions that add, test and remove the recipients of notifications."""

from typing import Annotated, Literal, Self

import tomlkit
from pydantic import Field, SecretStr

from ...config.create import name_in, new_secret_file
from ...config.load import config_error
from ...config.model import Config
from ...config.notifications import parse_url
from ...config.toml_layout import remove_table
from ...server.reload.change import Predicate, Subject
from ...util.errors import UsageError
from ..control import ask, require_support
from ..monitoring.delivery import digest_of, why_invalid
from .action import Action, Button, FormField, FromStdin, Text
from .context import ActionContext, Outcome, change

_TABLE = "notifications"


def _require(config: Config, context: ActionContext, name: str) -> None:
    if name not in config.notifications:
        known = ", ".join(config.notifications) or "none"
        raise UsageError(f'{context.file}: has no notification "{name}"; it has: {known}')


class AddNotification(Action):
    """Create the notification NAME, which sends alerts and failovers to a URL.

    The URL contains credentials, so it is read from a prompt or from standard input, and stored in
    a private file next to CONFIG. Use `notify` to test it.

    \b
    Email     mailtos://USER:PASSWORD@smtp.example.com?from=ADDRESS&to=ADDRESS
    ntfy      https://ntfy.sh/TOPIC, or ntfys://HOST/TOPIC
    Slack     the URL of an incoming webhook
    Teams     the URL of a Workflows webhook
    Telegram  tgram://BOT_TOKEN/CHAT_ID
    Webhook   any other https:// or http:// URL, which receives JSON
    """

    command = "notification add"
    summary = "Send alerts by email, to a chat service or to a webhook."
    button = Button("notifications", "Add notification", "Add a notification", "Add")

    action: Literal["add-notification"] = "add-notification"
    name: Annotated[Text, FormField("Name", "admins")]
    url: Annotated[
        SecretStr,
        Field(description="The recipient's URL."),
        FromStdin("--stdin", "URL", "Read the URL from standard input or a prompt (the default)."),
        FormField("URL", choices="notification url"),
    ]

    def run(self, context: ActionContext) -> Outcome:
        url = self.url.get_secret_value().strip()
        try:
            recipient = parse_url(url)
        except ValueError as error:
            raise UsageError(f"the URL {error}") from None
        if (why := why_invalid(recipient.url)) is not None:
            raise UsageError(f"{recipient.service.name}: {why}")
        new_file = new_secret_file(context.file, url, use="notification", dry_run=context.dry_run)
        with new_file as file, context.edit() as edit:
            if self.name in edit.config.notifications:
                raise config_error(context.file, (_TABLE, self.name), "already exists")
            table = tomlkit.item({"secret_file": name_in(context.file, file)})
            table.add(tomlkit.nl())
            edit.document.setdefault(_TABLE, tomlkit.table(is_super_table=True))[self.name] = table
            result = f'Added notification "{self.name}" ({recipient.service.name}).'
            outcome = context.apply(edit, f"{result} Send a test to check that it arrives.")
        return outcome.with_result(notification=self.name, service=recipient.service.name)


class SendTestNotification(Action):
    """Send a test message through every notification and the `on_problem` program.

    The running server sends it, so this also tests the permissions of its service.

    Exit status: 0 on success, 1 if a delivery failed or the server is not running, 2 if CONFIG has
    errors.
    """

    command = "notify"
    summary = "Send a test notification."
    button = Button("notification", "Send test", 'Test notification "{name}"', "Send")

    action: Literal["test-notification"] = "test-notification"
    name: Annotated[Text | None, Field(description="Test only this notification.")] = None

    def for_web_ui(self, context: ActionContext) -> Self:
        if self.name is None:  # the output of `on_problem` may be the body of a response
            raise UsageError("name: specify the notification to test")
        return self

    def run(self, context: ActionContext) -> Outcome:
        config = context.load()
        if self.name is not None:
            _require(config, context, self.name)
        names = [*config.notifications] if self.name is None else [self.name]
        has_program = self.name is None and bool(config.server.on_problem or not names)
        if context.dry_run and (names or config.server.on_problem):  # or it fails below
            require_support(config.server.state_dir)  # only a running server sends messages
            subjects: list[Subject | str] = [Subject("notification", name) for name in names]
            subjects += ["the on_problem program"] * bool(has_program and config.server.on_problem)
            detail = [Predicate("will be sent a test message")]
            return Outcome(changes=tuple(change("tested", one, detail) for one in subjects))
        outcome = _test_program(config) if has_program else Outcome()
        lines, errors, results = [*outcome.lines], [*outcome.errors], {}
        for name in names:
            digest = digest_of(config.notifications[name].recipient.url)
            error = ask(config.server.state_dir, "test_notification", name=name, digest=digest)[
                "failure"
            ]
            results[name] = error
            if error is None:
                lines.append(f'Sent a test message through notification "{name}".')
            else:
                errors.append(f'notification "{name}" failed: {error}')
        return Outcome(tuple(lines), tuple(errors), result=outcome.result).with_result(
            notifications=results
        )


def _test_program(config: Config) -> Outcome:
    program = [*config.server.on_problem]
    answer = ask(config.server.state_dir, "test_message", program=program)
    name, output = program[0].partition(" ")[0], f": {answer['output']}" if answer["output"] else ""
    if answer["status"]:
        outcome = Outcome(errors=(f"{name} failed with exit status {answer['status']}{output}",))
    else:
        outcome = Outcome((f"Sent a test notification through {name}{output}",))
    return outcome.with_result(exit_status=answer["status"], output=answer["output"])


class RemoveNotification(Action):
    """Remove the notification NAME, and delete the file that was created for its URL."""

    command = "notification remove"
    summary = "Remove a notification."
    button = Button(
        "notification", "Remove", 'Remove notification "{name}"', "Remove", destructive=True
    )

    action: Literal["remove-notification"] = "remove-notification"
    name: Text

    def run(self, context: ActionContext) -> Outcome:
        with context.edit() as edit:
            _require(edit.config, context, self.name)
            remove_table(edit.document[_TABLE], self.name)
            if len(edit.config.notifications) == 1:
                edit.document.pop(_TABLE, None)  # older versions reject even an empty table
                if not edit.config.server.on_problem:
                    context.explain("Alerts will no longer be sent to anyone.")
            result = f'Removed notification "{self.name}".'
            outcome = context.apply(edit, result, delete_secrets=True)
        return outcome.with_result(notification=self.name)
