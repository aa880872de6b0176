import codecs

import pytest

from pyiscsi_target.config.load import load_config
from pyiscsi_target.config.values import read_secret
from pyiscsi_target.util.user_text import TextFileError, decode_text

CONFIG = """# Größe
[targets."iqn.2026-11.lab.example:a"]
chap = { user = "a", secret_file = "secret" }
"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_config_and_secret_load_in_any_common_encoding(tmp_path, encoding, newline):
    (tmp_path / "config.toml").write_text(CONFIG, encoding, newline=newline)
    (tmp_path / "secret").write_text("twelve bytes\n \n\n", encoding, newline=newline)
    (target,) = load_config(tmp_path / "config.toml").targets.values()
    assert target.chap[0].secret.reveal() == b"twelve bytes"


@pytest.mark.parametrize("secret", [b"caf\xe9 au lait 1 ", codecs.BOM_UTF16_LE + b"odd length!"])
def test_a_secret_that_is_not_text_keeps_its_bytes(tmp_path, secret):
    (tmp_path / "secret").write_bytes(secret + b"\r\n")
    assert read_secret(tmp_path / "secret") == secret


def test_errors_give_the_cause_but_not_the_content():
    with pytest.raises(TextFileError, match=r"^is not UTF-8 text \(line 2\); save it as UTF-8$"):
        decode_text("a\nGröße".encode("cp1252"))
    with pytest.raises(TextFileError, match="without a byte order mark"):
        decode_text("secret".encode("utf-16-le"))
