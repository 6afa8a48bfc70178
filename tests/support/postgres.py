"""A PostgreSQL server with logical decoding, for tests."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from broker.testing.ports import free_port
from tests.support.toolchains import require_program


class Postgres(NamedTuple):
    """The user and the database are both named postgres, and need no password."""

    programs: Path
    port: int

    def sql(self, statements: str) -> str:
        """Run the statements in one transaction, and return their output."""
        command = [
            self.programs / "psql",
            "-XqAt",
            f"postgresql://postgres@127.0.0.1:{self.port}",
            "-c",
            statements,
        ]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


@contextmanager
def postgres() -> Iterator[Postgres]:
    # Debian does not put the server's programs on the PATH.
    initdb = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    server = Postgres(Path(initdb or require_program("initdb", "PostgreSQL cannot run")).parent, free_port())
    user = "nobody" if os.getuid() == 0 else None  # PostgreSQL refuses to run as root.
    with tempfile.TemporaryDirectory() as folder:

        def run(program: str, *arguments: str) -> None:
            subprocess.run(
                [server.programs / program, "-D", folder, *arguments], check=True, cwd=folder, user=user
            )

        if user:
            shutil.chown(folder, user)
        run("initdb", "--username=postgres", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync")
        run("pg_ctl", "start", "-l", "log", "-o", f"-h 127.0.0.1 -p {server.port} -k '' -c wal_level=logical")
        try:
            yield server
        finally:
            run("pg_ctl", "stop", "-m", "immediate")
