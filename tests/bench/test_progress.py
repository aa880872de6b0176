"""A run keeps its results when a measurement fails, is skipped or is interrupted."""

import math

import pytest

from bench.progress import INTERRUPTED, OUT_OF_TIME, Progress


def progress_of(*names, limit_s=math.inf):
    """Return a run, and a list that receives its results each time that they are saved."""
    saved = []
    return Progress(names, limit_s, lambda run: saved.append(dict(run.results))), saved


def fails_after_one_result(error):
    yield "partial"
    raise error


def test_failed_measurement_keeps_its_results_and_later_ones_still_run():
    run, saved = progress_of("a", "b")
    run.measure("a", lambda: fails_after_one_result(OSError()))
    run.measure("b", lambda: ["b"])
    assert saved == [{"a": ["partial"]}, {"a": ["partial"], "b": ["b"]}]
    assert list(run.missing) == ["a"]
    assert run.failed


def test_failed_setup_affects_only_the_rest_of_its_group():
    run, _ = progress_of("a", "b", "other")

    def group():
        run.measure("a", lambda: ["a"])
        raise OSError

    run.run_group(["a", "b"], group)
    assert run.results == {"a": ["a"]}
    assert "OSError" in run.missing["b"]
    assert run.missing["other"] == INTERRUPTED


def test_measurement_that_needs_root_is_listed_but_does_not_fail_the_run():
    run, _ = progress_of("a")
    run.measure("a", lambda: pytest.skip("needs root"))
    assert "needs root" in run.missing["a"]
    assert not run.failed


def test_no_measurement_starts_after_the_time_limit():
    run, _ = progress_of("a", limit_s=0)
    run.measure("a", lambda: ["a"])
    assert (run.results, run.missing) == ({}, {"a": OUT_OF_TIME})


def test_ctrl_c_ends_the_run_after_earlier_results_were_saved():
    run, saved = progress_of("a", "b")
    run.measure("a", lambda: ["a"])
    with pytest.raises(KeyboardInterrupt):
        run.measure("b", lambda: fails_after_one_result(KeyboardInterrupt()))
    assert saved == [{"a": ["a"]}]


def test_ctrl_c_ends_the_run_even_if_the_cleanup_fails():
    run, _ = progress_of("a")
    run.is_interrupted = True
    with pytest.raises(KeyboardInterrupt):
        run.measure("a", lambda: fails_after_one_result(OSError()))
