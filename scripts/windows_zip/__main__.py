"""Build pyiscsi-target-VERSION-windows-x64.zip, with its own Python. Needs micromamba."""

import argparse
import sys
import tempfile
from pathlib import Path
from zipfile import BadZipFile

from .package import build_wheel, build_zip
from .pins import update_pins
from .runtime import ROOT, BuildError, runtime


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m scripts.windows_zip", description=__doc__)
    parser.add_argument("--wheel", type=Path, help="package this wheel instead of the checkout")
    parser.add_argument("--output", type=Path, default=ROOT / "dist", help="default: dist")
    parser.add_argument(
        "--fresh", action="store_true", help="first pin the newest Python and dependencies"
    )
    options = parser.parse_args()
    if options.wheel and not (
        options.wheel.match("pyiscsi_target-*.whl") and options.wheel.exists()
    ):
        parser.error(f"{options.wheel} is not a wheel of pyiscsi-target")
    try:
        with tempfile.TemporaryDirectory() as temporary:
            if options.fresh:
                update_pins(Path(temporary))
            wheel = options.wheel or build_wheel(Path(temporary))
            print(build_zip(runtime(), wheel, options.output))
    except (BuildError, OSError, BadZipFile) as error:
        sys.exit(f"Error: {error}")


main()
