"""What was written against a released version keeps working: no name disappears."""

import pytest

from tests.releases.names import as_text, broken, from_text, names, released_names


@pytest.mark.slow
def test_no_name_of_a_release_has_disappeared():
    if missing := broken(released_names(), from_text(as_text(names()))):
        advice = "Keep each old name beside the new one, with a warning that says the new one:"
        pytest.fail("\n".join([advice, *missing]), pytrace=False)


def test_a_lost_name_and_a_new_need_are_breaks():
    before = {"command serve: ", "command serve: --size VALUE", "needs command init: --disk"}
    now = {"command serve: ", "needs command serve: --allow", "needs command stop: --all"}
    assert broken(before, now) == ["command serve: --size VALUE", "needs command serve: --allow"]
