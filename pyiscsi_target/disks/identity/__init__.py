"""What the state directory stores about each disk: its identity, and how it was last served.

Start with `document`, which describes the stored form. The content of an image is probed only if
these records do not know it (`detached.known_raw_image`).
"""

import sys

# After an upgrade, a server of an earlier release may still be running, and import the new Ceph
# backend for its first Ceph disk. Alias the new module names to the old modules, so that the
# backend uses the classes that this process has already loaded.
if "pyiscsi_target.disks.identity_record" in sys.modules:
    sys.modules[f"{__name__}.document"] = sys.modules["pyiscsi_target.disks.identity_record"]
    sys.modules[f"{__name__}.records"] = sys.modules["pyiscsi_target.disks.records"]
