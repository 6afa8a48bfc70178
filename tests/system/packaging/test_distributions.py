"""The sdist and the wheel install into an empty environment, and the broker serves from there."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.support.broker_process import CHECKOUT, ServerProcess, free_port
from tests.support.toolchains import require_program
from tests.system.operations.site import Site, http

pytestmark = pytest.mark.xdist_group("distributions")

PROJECT = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())
ISOLATED = {"PYTHONPATH": "", "PYTEST_ADDOPTS": "", "SEALOG_INTERPRETED": ""}


def run(*command: object, cwd: Path, **environment: str) -> str:
    result = subprocess.run(
        list(map(str, command)),
        cwd=cwd,
        env=os.environ | ISOLATED | environment,
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the sdist from a copy of the sources, and the wheel from that sdist."""
    require_program("gcc", "compiles the modules on the request path")
    source = tmp_path_factory.mktemp("source")
    for pattern in [*PROJECT["tool"]["setuptools"]["packages"]["find"]["include"], "deploy"]:
        name = pattern.rstrip("*")
        shutil.copytree(CHECKOUT / name, source / name, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    for name in ("pyproject.toml", "setup.py", "MANIFEST.in", "README.md", "CHANGELOG.md", "SECURITY.md"):
        shutil.copy(CHECKOUT / name, source)
    run(sys.executable, "-m", "build", "--no-isolation", cwd=source, CFLAGS="-O0")
    return source / "dist"


class InstalledBroker(ServerProcess):
    start_timeout_s = 60.0

    def __init__(self, environment: Path) -> None:
        super().__init__(environment / "data", env=ISOLATED)
        self.program = environment / "bin/sealog"
        self.admin_address = f"127.0.0.1:{free_port()}"

    def command(self) -> Sequence[str]:
        addresses = ["--listen", self.address, "--admin-listen", self.admin_address]
        return [str(self.program), "serve", "--data", str(self.data), *addresses]


def assert_works(environment: Path) -> None:
    located = "import wire.native as n; print(n.__file__, all(map(n.is_compiled, n.MODULES)))"
    path, is_compiled = run(environment / "bin/python", "-P", "-c", located, cwd=environment).split()
    assert Path(path).is_relative_to(environment)
    assert is_compiled == "True"

    with InstalledBroker(environment) as broker:
        site = Site(broker.address, [f"http://{broker.admin_address}"])
        topic, producer = site.new_topic(), site.producer("installed")
        producer.begin_transaction()
        site.write(producer, topic, [b"from the wheel"])
        producer.commit_transaction()
        consume = ["topic", "consume", topic, "-n", "1", "-b", broker.address]
        assert "from the wheel" in run(broker.program, *consume, cwd=environment)
        assert site.metric("sealog_transaction_commits_total") == 1
        for asset in (CHECKOUT / "broker/http/static").iterdir():
            url = site.url + ("/" if asset.name == "index.html" else f"/static/{asset.name}")
            assert http(url) == (200, asset.read_text()), url
        broker.sigterm()
        assert "Traceback" not in broker.log_tail()
    run(broker.program, "check", broker.data, cwd=environment)
    assert "config" in run(broker.program, "--help", cwd=environment)  # This imports every command.


def link_requirements(requirements: Sequence[str], site_packages: Path) -> None:
    """Make these packages and their dependencies, as installed here, available in another environment."""
    for requirement in map(Requirement, requirements):
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            distribution = metadata.distribution(requirement.name)
            names = {file.parts[0] for file in distribution.files} - {"..", "__pycache__"}
            missing = [name for name in names if not (site_packages / name).is_symlink()]
            for name in missing:
                (site_packages / name).symlink_to(distribution.locate_file(name))
            if missing:
                link_requirements(distribution.requires or [], site_packages)


def install_offline(environment: Path, wheel: Path, requirements: Sequence[str]) -> None:
    """Create a virtual environment with a wheel and the given packages, without a package index."""
    run(sys.executable, "-m", "venv", "--without-pip", environment, cwd=environment.parent)
    install = ["install", "--no-deps", "--no-index", "--no-compile", wheel]
    run(sys.executable, "-m", "pip", "--python", environment / "bin/python", *install, cwd=environment)
    link_requirements(requirements, Path(sysconfig.get_path("purelib", "venv", {"base": str(environment)})))


def test_the_wheel_serves_with_only_its_declared_dependencies(dist: Path, tmp_path: Path) -> None:
    install_offline(tmp_path, *dist.glob("*.whl"), PROJECT["project"]["dependencies"])
    assert_works(tmp_path)

    assert_serves_the_tests_of_an_application(tmp_path / "bin", tmp_path / "application")


def assert_serves_the_tests_of_an_application(commands: Path, folder: Path) -> None:
    """The application has only the plugin installed, and modules that are named like sealog's and its dependencies."""
    environment, project = folder / "environment", folder / "project"
    plugin = shutil.copytree(CHECKOUT / "pytest_sealog", folder / "plugin")
    run(sys.executable, "-m", "build", "--no-isolation", "--wheel", plugin, cwd=folder)
    install_offline(environment, *plugin.glob("dist/*.whl"), ["pytest"])
    (project / "broker").mkdir(parents=True)  # a namespace package, which any installed `broker` would hide
    for name in ("broker/orders", "storage", "wire", "click", "secrets"):
        (project / f"{name}.py").write_text("MINE = True")
    (project / "test_app.py").write_text(
        "import broker.orders, storage\n"
        "def test(sealog_broker): assert sealog_broker.bootstrap_servers and storage.MINE and broker.orders.MINE"
    )
    tests = [environment / "bin/python", "-m", "pytest", "--basetemp", folder / "temp"]
    run(*tests, cwd=project, PYTHONPATH=".", PATH=str(commands))
    with pytest.raises(AssertionError, match="there is no `sealog` command on the PATH"):
        run(*tests, cwd=project, PATH=str(project))


def test_the_sdist_has_the_deployment_files_and_no_build_products(dist: Path) -> None:
    with tarfile.open(*dist.glob("*.tar.gz")) as archive:
        names = {name.partition("/")[2] for name in archive.getnames()}
    assert {"deploy/kubernetes/sealog.yaml", "deploy/prometheus/alerts.yml"} <= names
    assert [name for name in names if name.endswith((".c", ".so", ".pyc"))] == []


@pytest.mark.soak
@pytest.mark.parametrize("pattern", ["*.whl", "*.tar.gz"])
def test_pip_installs_it_with_dependencies_from_the_index(dist: Path, pattern: str, tmp_path: Path) -> None:
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path, cwd=tmp_path)
    install = ["install", "--no-compile", *dist.glob(pattern)]
    run(sys.executable, "-m", "pip", "--python", tmp_path / "bin/python", *install, cwd=tmp_path)
    assert_works(tmp_path)


@pytest.mark.soak
def test_it_serves_on_the_newest_python_of_conda_forge(dist: Path, tmp_path: Path) -> None:
    """That Python is built against an old C library, so its `os` module lacks some system calls."""
    micromamba = require_program("micromamba", "installs conda-forge's Python")
    environment = tmp_path / "environment"
    channel = ["--override-channels", "-c", "conda-forge"]
    run(micromamba, "create", "-y", "-q", "-p", environment, *channel, "python", "pip", cwd=tmp_path)
    install = [
        "install",
        "--no-compile",
        "--constraint",
        CHECKOUT / "constraints.txt",
        *dist.glob("*.tar.gz"),
    ]
    run(environment / "bin/python", "-m", "pip", *install, cwd=tmp_path, CFLAGS="-O0")
    assert_works(environment)
