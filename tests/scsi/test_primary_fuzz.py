"""Random CDBs and parameter lists, given directly to the handlers."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.scsi.commands import (
    diagnostics,
    inquiry,
    primary,
    report_luns,
    report_supported,
)
from pyiscsi_target.scsi.commands import log as log_pages
from pyiscsi_target.scsi.commands import mode as mode_commands
from pyiscsi_target.scsi.commands.row import Handler
from pyiscsi_target.scsi.commands.table import COMMANDS
from pyiscsi_target.scsi.sense import ScsiError, StatusError
from pyiscsi_target.scsi.task import Result, Task
from tests.support.storage.logical_unit import data_of, make_disk, make_nexus

REPORT_SUPPORTED_OPCODES = next(row.handler for row in COMMANDS if row.key == (0xA3, 0x0C))
HANDLERS: tuple[Handler, ...] = (
    diagnostics.receive_diagnostic_results,
    diagnostics.send_diagnostic,
    inquiry.inquiry,
    log_pages.log_sense,
    mode_commands.mode_select_10,
    mode_commands.mode_select_6,
    mode_commands.mode_sense_10,
    mode_commands.mode_sense_6,
    primary.prevent_allow,
    primary.request_sense,
    primary.start_stop_unit,
    primary.test_unit_ready,
    report_luns.report_luns,
    REPORT_SUPPORTED_OPCODES,
    report_supported.report_supported_tmfs,
)
# The position of the allocation length in each CDB that has one
ALLOCATION_LENGTH: dict[Handler, slice] = {
    diagnostics.receive_diagnostic_results: slice(3, 5),
    inquiry.inquiry: slice(3, 5),
    log_pages.log_sense: slice(7, 9),
    mode_commands.mode_sense_10: slice(7, 9),
    mode_commands.mode_sense_6: slice(4, 5),
    primary.request_sense: slice(4, 5),
    report_luns.report_luns: slice(6, 10),
    REPORT_SUPPORTED_OPCODES: slice(6, 10),
    report_supported.report_supported_tmfs: slice(6, 10),
}


async def _finish(outcome):
    return outcome if isinstance(outcome, Result) else await outcome


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("handler", HANDLERS, ids=lambda handler: handler.__name__)
@given(cdb=st.binary(min_size=16, max_size=16), data_out=st.binary(max_size=64))
def test_random_input_gives_a_result_or_sense_data(handler, cdb, data_out):
    lu, nexus = make_disk(), make_nexus()
    nexus.luns[0] = lu
    try:
        result = asyncio.run(_finish(handler(lu, Task(nexus, 0, cdb, [data_out]))))
    except ScsiError, StatusError:
        assert not lu.attentions.pending
        return
    length = ALLOCATION_LENGTH.get(handler)
    if length is None:
        assert result.data is None
    else:
        assert len(data_of(result)) <= int.from_bytes(cdb[length])
