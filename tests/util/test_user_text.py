import codecs

import pytest

from pyiscsi_target.config.load import load_config
from pyiscsi_target.config.values import read_secret
from pyiscsi_target.storage.text_file import is_text_file
from pyiscsi_target.util.user_text import TextFileError, decode_text

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
CONFIG = """# Größe
[targets."iqn.2026-11.lab.example:a"]
chap = { user = "a", secret_file = "secret" }
"""


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_config_and_secret_load_in_any_common_encoding(tmp_path, encoding, newline):
    (tmp_path / "config.toml").write_text(CONFIG, encoding, newline=newline)
    (tmp_path / "secret").write_text("twelve bytes\n \n\n", encoding, newline=newline)
    (target,) = load_config(tmp_path / "config.toml").targets.values()
    assert target.chap[0].secret.reveal() == b"twelve bytes"


def test_a_secret_that_is_not_text_keeps_its_bytes(tmp_path):
    secret = b"caf\xe9 au lait 1 "
    (tmp_path / "secret").write_bytes(secret + b"\r\n")
    assert read_secret(tmp_path / "secret") == secret


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("a\nGröße".encode("cp1252"), "is not UTF-8 text (line 2)"),
        (codecs.BOM_UTF16_LE + b"odd length!", "is not UTF-16-LE text (line 1)"),
        (b"a secret\0", "contains binary data"),
    ],
)
def test_errors_give_the_cause_but_not_the_content(content, cause):
    with pytest.raises(TextFileError) as error:
        decode_text(content)
    assert str(error.value) == f"{cause}; save it as UTF-8"


@pytest.mark.parametrize("encoding", [*ENCODINGS, "cp1252", "cp850"])
def test_config_in_any_encoding_is_not_taken_for_a_disk(tmp_path, encoding):
    (tmp_path / "lab").write_text(CONFIG, encoding, newline="\r\n")
    assert is_text_file(tmp_path / "lab")


@pytest.mark.parametrize("content", [b"\xff" * 512, bytes(512), b"text".ljust(512, b"\1")])
def test_small_disk_is_not_taken_for_text(tmp_path, content):
    (tmp_path / "lab").write_bytes(content)
    assert not is_text_file(tmp_path / "lab")
