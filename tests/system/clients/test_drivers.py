"""Static checks of the client drivers."""

import subprocess

import pytest

from tests.support.toolchains import require_program
from tests.system.clients.adapters.adapter_go import MODULE


@pytest.mark.soak
def test_the_go_drivers_pass_go_vet() -> None:
    """With an empty build cache, `go vet` analyzes all three client libraries first."""
    go = require_program("go", "the clients in Go cannot be tested")
    subprocess.run([go, "vet", "./..."], cwd=MODULE, check=True)
