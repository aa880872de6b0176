"""The estimate of the space that restored images need."""

import pytest

from pyiscsi_target.backup.destination import Backup
from pyiscsi_target.backup.output_file import FileSystem
from pyiscsi_target.backup.restore.extraction import require_space
from pyiscsi_target.storage.base import ImageKind, StorageError
from pyiscsi_target.storage.create import NewImage
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.space import SpacePlan
from tests.support.storage.backups import Lab
from tests.support.storage.images import MIB, sparse_image

SIZE_BYTES = 100 * MIB


def test_estimate_depends_on_the_format_and_on_sparse_files(tmp_path, monkeypatch):
    lab = Lab(tmp_path, {"a": {"path": "large.img"}})
    with sparse_image(lab.directory / "large.img", SIZE_BYTES).open("r+b") as file:
        for offset_mib in (0, 4, 70):
            file.seek(offset_mib * MIB)
            file.write(b"x" * MIB)
    lab.back_up()
    copy = Backup.load(lab.backups()[0]).images["a"]
    monkeypatch.setattr("pyiscsi_target.storage.space.may_compress", lambda directory: False)

    def warnings(image_format, has_holes, free_mib):
        monkeypatch.setattr(SpacePlan, "_measure", lambda self: (free_mib * MIB, 0, 1 << 40))
        drive = FileSystem(tmp_path, 0, has_holes, has_reflinks=False, has_permissions=True)
        copies = [(copy, NewImage(image_format, ImageKind.DYNAMIC, SIZE_BYTES))]
        texts = []
        require_space(SpacePlan(tmp_path, "it"), copies, drive, lambda _, text: texts.append(text))
        return texts

    for image_format, has_holes, least_mib, most_mib in (
        (ImageFormat.VHDX, False, 64, 133),
        (ImageFormat.VHD, False, 6, 17),
        (ImageFormat.RAW, False, 100, 105),
        (ImageFormat.VHDX, True, 3, 8),
        (ImageFormat.RAW, True, 3, 8),
    ):
        with pytest.raises(StorageError, match=f"it needs {least_mib} MiB"):
            warnings(image_format, has_holes, least_mib - 1)
        assert warnings(image_format, has_holes, least_mib)
        assert warnings(image_format, has_holes, most_mib - 1)
        assert not warnings(image_format, has_holes, most_mib)
