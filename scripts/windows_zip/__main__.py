"""Build pyiscsi-target-VERSION-windows-x64.zip, with its own Python. Needs micromamba."""

import sys
from pathlib import Path
from zipfile import BadZipFile

from scripts.bundling import BuildError, argument_parser, build_wheel
from scripts.deletion import temporary_directory

from .package import build_zip
from .pins import update_pins
from .runtime import runtime


def main() -> None:
    options = argument_parser("scripts.windows_zip", __doc__).parse_args()
    try:
        with temporary_directory() as temporary:
            if options.fresh:
                update_pins(Path(temporary))
            wheel = options.wheel or build_wheel(Path(temporary))
            print(build_zip(runtime(), wheel, options.output))
    except (BuildError, OSError, BadZipFile) as error:
        sys.exit(f"Error: {error}")


main()
