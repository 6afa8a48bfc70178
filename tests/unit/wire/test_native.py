"""The choice between the compiled and the interpreted form of a module."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.toolchains import require_compiled
from wire import native

MODULE = "wire.framing"


@pytest.mark.parametrize("module", native.MODULES)
def test_the_build_of_the_current_source_is_imported(module: str) -> None:
    assert require_compiled(module).__file__ == str(native.build_path(module))


def test_a_build_is_ignored_on_request_and_after_its_source_has_changed(tmp_path: Path) -> None:
    require_compiled(MODULE)
    shutil.copytree(Path(native.__file__).parent, tmp_path / "wire")
    source = tmp_path / "wire/framing.py"

    def file_and_warning(**variables: str) -> list[str]:
        program = f"import wire, {MODULE} as m; print(m.__file__); print(wire.native.slowness_warning())"
        environment = os.environ | {"PYTHONPATH": str(tmp_path)} | variables
        output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=environment)
        return output.decode().splitlines()

    file, warning = file_and_warning()
    assert file == str(source.with_name(native.build_path(MODULE).name))
    assert MODULE not in warning
    assert file_and_warning(SEALOG_INTERPRETED="1") == [str(source), "None"]
    source.write_text(source.read_text() + "# edited\n")
    file, warning = file_and_warning()
    assert file == str(source)
    assert MODULE in warning
