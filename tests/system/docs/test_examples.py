"""Runs the examples of the introductory pages against a real broker.

Every `sh` block runs in a shell. The `python` blocks of a page run in order as one program, whose output must equal the
page's `text` blocks. `console` blocks, which install packages or start servers, are not run.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from itertools import groupby

import pytest

from tests.support.broker_process import CHECKOUT, BrokerProcess

DOCUMENTED_ADDRESS = "127.0.0.1:9092"
TIMEOUT_S = 180

pytestmark = pytest.mark.xdist_group("documentation-examples")


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    with BrokerProcess(tmp_path_factory.mktemp("examples") / "data") as process:
        yield process


def run(language: str, source: str, address: str) -> str:
    """Run an example against the broker at `address`, and return its standard output."""
    source = source.replace(DOCUMENTED_ADDRESS, address)
    if language == "python":
        command = [sys.executable, "-c", source]
    else:
        sealog = f'sealog() {{ {shlex.quote(sys.executable)} -m broker "$@"; }}'
        command = ["bash", "-euo", "pipefail", "-c", f"{sealog}\n{source}"]
    environment = os.environ | {"SEALOG_BOOTSTRAP_SERVER": address}
    result = subprocess.run(
        command, cwd=CHECKOUT, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S
    )
    assert result.returncode == 0, f"{source}\n{result.stdout}{result.stderr}"
    return result.stdout


@pytest.mark.parametrize("page", ["README.md", "docs/getting-started.md", "docs/guides/kafka-python.md"])
def test_the_examples_run_and_print_what_the_page_shows(page: str, broker: BrokerProcess) -> None:
    text = (CHECKOUT / page).read_text(encoding="utf-8")
    blocks = re.findall(r"^```(\w+)\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)
    expected = "".join(source for language, source in blocks if language == "text")
    examples = [block for block in blocks if block[0] in ("python", "sh")]

    printed = ""
    for language, consecutive in groupby(examples, key=lambda block: block[0]):
        output = run(language, "".join(source for _, source in consecutive), broker.address)
        if language == "python":
            printed += output

    assert expected
    assert printed == expected
