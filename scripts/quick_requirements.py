"""Prints the requirements of the extra `test` that the quick tier needs, for `make test`."""

import tomllib
from pathlib import Path

FOR_SLOW_TESTS = ("build", "hatch-fancy-pypi-readme", "hatch-vcs", "playwright", "twine")


def main() -> None:
    project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
    for requirement in project["optional-dependencies"]["test"]:
        name = requirement.partition(">=")[0]
        if name not in FOR_SLOW_TESTS:
            print(requirement)


if __name__ == "__main__":
    main()
