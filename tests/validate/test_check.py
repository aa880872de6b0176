"""The decorator that defines checks, and the rules that every check follows."""

import re

import pytest

from pyiscsi_target.validate import CHECKS
from pyiscsi_target.validate.check import Area, WindowsTest
from pyiscsi_target.validate.gates import free_disk, writes


def test_check_takes_its_id_and_text_from_its_function():
    area = Area("Colours")

    @area.check("SPC-5 clause 1", free_disk, writes, fix="paint it")
    async def dark_red(cluster):
        """The disk is red.

        People see it
        from afar.
        """
        return "red"

    assert area.checks == [dark_red]
    assert (dark_red.id, dark_red.area, dark_red.title) == (
        "dark-red",
        "Colours",
        "The disk is red",
    )
    assert dark_red.proves == "People see it from afar."
    assert dark_red.gates == (free_disk, writes)


def test_check_ids_are_unique():
    assert len({check.id for check in CHECKS}) == len(CHECKS)


def test_every_windows_validation_test_is_covered():
    assert {check.windows for check in CHECKS} == {*WindowsTest, ""}


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.id)
def test_every_check_is_complete(check):
    assert re.fullmatch(r"[a-z0-9]+(-[a-z0-9]+)*", check.id)
    assert check.title[0].isupper()
    assert check.proves
    assert check.clause or check.windows or check.id == "clean-up"
    assert not check.title.endswith(".")


@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.id)
def test_checks_that_write_need_a_free_disk(check):
    """A disk that others use is not written to."""
    if writes in check.gates:
        assert check.gates.index(free_disk) < check.gates.index(writes)
