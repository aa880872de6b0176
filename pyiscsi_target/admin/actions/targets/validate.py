"""Runs the validator against one of the server's own targets."""

import asyncio
import json
from dataclasses import replace
from typing import Annotated, Literal

from pydantic import Field

from ....client import ConnectionLost
from ....config.tables.fields import MAX_LUN
from ....server.reload.change import Subject
from ....util.errors import ExpectedError
from ....validate import NODES_DEFAULT, Check, CheckResult, Conclusion, Options, Report, node_names
from ....validate import validate as run_checks
from ....validate.report import Verdict
from ....validate.reports.json import as_json
from ...control import ControlError
from ..action import Action, Button, FormField, Target
from ..context import ActionContext, Outcome, change
from .own_target import find_access
from .validation_run import only_validation, validate_with


class Validate(Action):
    """Check whether a target is ready for a failover cluster.

    Nothing is written, so writes are not tested. The disk is reserved only if it contains no data
    and no initiator is registered on it. Only the command has options that lift these restrictions.
    """

    command = "validate"
    summary = "Check whether a target is ready for a cluster."
    button = Button("target with disks", "Validate", "Validate target {target}", "Validate")
    cancellable = True

    action: Literal["validate"] = "validate"
    target: Target = None
    lun: Annotated[
        int | None,
        Field(ge=0, le=MAX_LUN, description="LUN of the disk.  [default: the first disk]"),
        FormField("Disk", choices="luns"),
    ] = None

    def run(self, context: ActionContext) -> Outcome:
        names = node_names(NODES_DEFAULT)
        access = find_access(context.file, self.target, names, may_rename=True, may_add_rule=True)
        url = replace(access.url, lun=self.lun)
        if context.dry_run:
            context.explain(
                "Simulated nodes will log in and test the disk without writing to it. They will"
                " reserve it only if it contains no data and no initiator is registered on it."
            )
            if access.needs_rule:
                context.explain(
                    "The target allows only other addresses, so the simulated nodes will get"
                    " temporary access with a one-time secret. This does not test the access rules"
                    " or the CHAP secret of the real nodes."
                )
            return Outcome(changes=(change("validated", Subject("target", url.target)),))
        state_dir = context.load().server.state_dir
        options = Options(url, access.names_for(NODES_DEFAULT), access.credentials)
        try:
            with only_validation(state_dir):
                report = validate_with(
                    access, state_dir, options, lambda given: asyncio.run(_validate(given, context))
                )
        except ConnectionLost as error:
            raise ControlError(f"cannot reach the target: {error}") from error
        return _outcome(report)


async def _validate(options: Options, context: ActionContext) -> Report:
    """Run the checks. If the progress display raises an error, clean up before passing it on."""
    task = asyncio.current_task()
    assert task is not None
    errors: list[ExpectedError] = []

    def show(check: Check, result: CheckResult | None) -> None:
        if result is None and not errors:
            try:
                with context.progress(f"checking: {check.title.removesuffix('.')}"):
                    pass
            except ExpectedError as error:
                errors.append(error)
                task.cancel()

    report = await run_checks(options, on_progress=show)
    # The last check is the cleanup. If it failed, return the report, which shows what is left.
    if errors and report.results[-1].verdict is Verdict.PASS:
        raise errors[0]
    return report


def _outcome(report: Report) -> Outcome:
    problems = (Verdict.FAIL, Verdict.WARN)
    findings = (
        *(
            f"{check_result.check.title}: {check_result.seen}"
            for check_result in report.results
            if check_result.verdict in problems
        ),
        *dict.fromkeys(
            check_result.seen for check_result in report.results if check_result.leaves_doubt
        ),
    )
    result = json.loads(as_json(report))
    if report.conclusion is Conclusion.READY:
        return Outcome((report.headline, *findings), result=result)
    return Outcome(findings, errors=(report.headline,), result=result)
