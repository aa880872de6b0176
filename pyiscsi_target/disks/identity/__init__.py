"""What the state directory stores about each disk: its identity, and how it was last served.

Start with `document`, which describes the stored form. The content of an image is probed only if
these records do not know it (`detached.known_raw_image`).
"""

import sys

# A server of an earlier release imports the Ceph backend for its first Ceph disk, which may be
# after an upgrade. The backend must then use the classes that this process has already loaded.
if "pyiscsi_target.disks.identity_record" in sys.modules:
    sys.modules[f"{__name__}.document"] = sys.modules["pyiscsi_target.disks.identity_record"]
    sys.modules[f"{__name__}.records"] = sys.modules["pyiscsi_target.disks.records"]
