"""Replace or hide calls of `os`, whichever of them this build of Python has.

conda-forge's lacks several, which the I/O engine then takes from the C library (`engine/libc.py`).
"""

import os

from pyiscsi_target.storage.file.engine.libc import Libc


def replace_call(monkeypatch, name, function):
    monkeypatch.setattr(os, name, function, raising=False)
    monkeypatch.setattr(Libc, name, staticmethod(function))


def hide_calls(monkeypatch, names):
    for name in names:
        monkeypatch.delattr(os, name, raising=False)
        monkeypatch.delattr(Libc, name, raising=False)
