"""The connector names a module of the job that hides one of sealog's packages."""

import importlib
import sys

import pytest

from pyspark_sealog.errors import SealogError


@pytest.mark.parametrize(
    ("part", "name", "file"), [("source", "storage", "storage.py"), ("sink", "wire", "wire/__init__.py")]
)
def test_error_names_the_file(part, name, file, tmp_path, monkeypatch):
    package = importlib.import_module(f"pyspark_sealog.{part}")
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text("raise SystemExit('this module belongs to the job')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, name, raising=False)
    with pytest.raises(SealogError, match=f"{file} hides sealog's package `{name}`"):
        importlib.reload(package)
