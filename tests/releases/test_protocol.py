"""A command can tell whether the running server understands it."""

from pyiscsi_target.admin.control.messages import FROZEN_REQUESTS, PROTOCOL
from tests.releases.names import from_text
from tests.releases.protocol import current, recorded

# Never change these two lists: commands of every version rely on them.
COMMON_ARGUMENTS = {
    "max_wait_s? null|number",
    "notices? boolean",
    "origin? null|string",
    "origin_detail? null|string",
    "progress? boolean",
}
FROZEN_FIELDS = """\
StatusReport
 alerts array[ProblemReport]
 disks array[DiskReport]
 if_stopped RestartReport
 server ServerReport
 short_names object[string]
ProblemReport
 actions array[object]
 command null|string
 initiator null|string
 kind string
 level string
 remedy string
 text string
DiskReport
 name string
 problem null|string
 ready boolean
 size_bytes integer
RestartReport
 harmful array[string]
 lines array[string]
ServerReport
 config null|string
 version string
RescueResponse
 errors object[string]
 files array[RescuedFile]
 not_ready array[string]
 warnings array[string]
RescuedFile
 copied boolean
 disk string
 moved_to null|string
 path string
 set_aside null|string
 still_open boolean
"""


def test_protocol_changes_only_with_its_number():
    """If this fails, increment `PROTOCOL`, and run `python -m tests.releases.protocol`."""
    number, lines = recorded()
    assert current() == lines
    assert number == PROTOCOL


def test_frozen_requests_keep_their_arguments_and_responses():
    lines = current()
    arguments = {name: set() for name in FROZEN_REQUESTS}
    for line in lines:
        owner, _, part = line.partition(": ")
        if part and owner.removeprefix("request ") in arguments:
            arguments[owner.removeprefix("request ")].add(part)
    assert arguments == {
        "status": COMMON_ARGUMENTS,
        "running_config": COMMON_ARGUMENTS,
        "rescue": COMMON_ARGUMENTS | {"disks? array[string]", "dry_run? boolean"},
        "stop": COMMON_ARGUMENTS,
    }
    assert from_text(FROZEN_FIELDS) <= lines
    untyped = [line.split() for line in lines if line.startswith("responses without a model")]
    assert any({"text", "web_listeners"} <= {*keys} for keys in untyped)  # of `running_config`
