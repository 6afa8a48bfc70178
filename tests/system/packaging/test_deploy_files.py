"""The commands, settings and probes of the files in deploy/ work. No container runtime or systemd takes part."""

from __future__ import annotations

import json
import os
import re
import subprocess
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import yaml

from broker.cli.settings import ignored_variables
from tests.support.broker_process import CHECKOUT
from tests.system.operations.site import TIMEOUT_S, Site, http, until
from tests.system.packaging.machines import Machine, Network

DEPLOY = CHECKOUT / "deploy"
SECRET = "the secret of a cluster in a test"


def instructions(name: str) -> list[str]:
    return re.findall(rf"^{name} (.*)$", (DEPLOY / "container/Containerfile").read_text(), re.MULTILINE)


IMAGE_ENVIRONMENT = dict(line.split("=", 1) for line in instructions("ENV") if line.startswith("SEALOG_"))
IMAGE_COMMAND = [*json.loads(instructions("ENTRYPOINT")[0]), *json.loads(instructions("CMD")[0])]
HEALTH_CHECK = json.loads(instructions("HEALTHCHECK")[0].partition(" CMD ")[2])


def exit_code(machine: Machine, words: Sequence[str]) -> int:
    command, environment = machine.local_command(words), os.environ | machine.env
    return subprocess.run(command, cwd=CHECKOUT, env=environment, timeout=TIMEOUT_S).returncode


@contextmanager
def running(machines: Sequence[Machine]) -> Iterator[None]:
    """Start all machines. At the end, SIGTERM must stop the first one cleanly."""
    with ExitStack() as stack:
        for machine in machines:
            assert ignored_variables(machine.env) == {}
            machine.launch()
            stack.callback(machine.end)
        for machine in machines:
            machine.wait_until_ready()
        yield
        machines[0].sigterm()


def assert_serves(machine: Machine, bootstrap: str, nodes: int) -> None:
    site = Site(machine.localize(bootstrap), [machine.localize("http://127.0.0.1:9644")])
    until(lambda: [one["status"] for one in site.api("cluster")["nodes"]] == ["ready"] * nodes, "all nodes")
    site.write(site.producer(), site.new_topic(), [b"a record"])


def test_the_image_serves_and_its_health_check_follows_the_broker(tmp_path: Path) -> None:
    machine = Machine(Network(tmp_path, ["container"]), "container")
    machine.configure(IMAGE_COMMAND, IMAGE_ENVIRONMENT)
    with running([machine]):
        until(lambda: exit_code(machine, HEALTH_CHECK) == 0, "a healthy container")
    assert exit_code(machine, HEALTH_CHECK) == 1
    assert instructions("VOLUME") == [IMAGE_ENVIRONMENT["SEALOG_DATA"]]


def test_the_build_context_has_every_package() -> None:
    project = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())
    packages = {one.rstrip("*") for one in project["tool"]["setuptools"]["packages"]["find"]["include"]}
    included = set(re.findall(r"^!(.+)$", (CHECKOUT / ".dockerignore").read_text(), re.MULTILINE))
    assert included == packages | {
        "pyproject.toml",
        "constraints.txt",
        "setup.py",
        project["project"]["readme"],
    }


def test_the_compose_services_form_a_cluster_for_clients_inside_and_outside(tmp_path: Path) -> None:
    services = yaml.safe_load((DEPLOY / "container/compose.yaml").read_text())["services"]
    network, machines = Network(tmp_path, list(services)), []
    for name, service in services.items():
        build = service["build"]
        assert (DEPLOY / "container" / build["context"] / build["dockerfile"]).is_file()
        assert service["volumes"] == [f"{name}:{IMAGE_ENVIRONMENT['SEALOG_DATA']}"]
        published = dict(map(int, one.split(":")[1:]) for one in service["ports"])
        machines.append(Machine(network, name, published))
        environment = IMAGE_ENVIRONMENT | service["environment"] | {"SEALOG_CLUSTER_SECRET": SECRET}
        machines[-1].configure(IMAGE_COMMAND, environment)
    with running(machines):
        for machine in machines:
            until(lambda machine=machine: exit_code(machine, HEALTH_CHECK) == 0, "a healthy container")
        assert_serves(machines[0], "127.0.0.1:19092", nodes=3)
        assert_serves(machines[1], "node1:9092", nodes=3)


def test_the_stateful_set_forms_a_cluster_and_passes_its_probes(tmp_path: Path) -> None:
    documents = yaml.safe_load_all((DEPLOY / "kubernetes/sealog.yaml").read_text())
    objects = {(one["kind"], one["metadata"]["name"]): one["spec"] for one in documents}
    stateful_set = objects["StatefulSet", "sealog"]
    service = stateful_set["serviceName"]
    assert objects["Service", service]["publishNotReadyAddresses"]
    assert stateful_set["podManagementPolicy"] == "Parallel"
    (container,) = stateful_set["template"]["spec"]["containers"]
    mounts = {one["name"]: one["mountPath"] for one in container["volumeMounts"]}
    assert mounts["data"] == IMAGE_ENVIRONMENT["SEALOG_DATA"]

    hosts = [f"sealog-{index}.{service}.prod.svc.cluster.local" for index in range(stateful_set["replicas"])]
    network, pods = Network(tmp_path, hosts), []
    for index, host in enumerate(hosts):
        fields = {
            "metadata.name": f"sealog-{index}",
            "metadata.namespace": "prod",
            "metadata.labels['apps.kubernetes.io/pod-index']": str(index),
        }
        environment = dict(IMAGE_ENVIRONMENT)
        for one in container["env"]:
            value = one.get("value") or fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
            environment[one["name"]] = re.sub(r"\$\((\w+)\)", r"{\1}", value).format_map(environment)
        pods.append(pod := Machine(network, host))
        pod.configure(IMAGE_COMMAND, environment)
        Path(pod.localize(mounts["secret"]), "cluster-secret").write_text(SECRET)

    ports = {one["name"]: one["containerPort"] for one in container["ports"]}
    with running(pods):
        for pod in pods:
            for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
                request = container[probe]["httpGet"]
                url = pod.localize(f"http://127.0.0.1:{ports[request['port']]}{request['path']}")
                until(lambda url=url: http(url)[0] == 200, probe)
        assert_serves(pods[0], f"{hosts[1]}:9092", nodes=3)


def test_the_systemd_unit_checks_its_configuration_and_serves(tmp_path: Path) -> None:
    unit = dict(re.findall(r"^(\w+)=(.*)$", (DEPLOY / "systemd/sealog.service").read_text(), re.MULTILINE))
    configuration = (DEPLOY / "systemd/sealog.toml").read_text()
    assert tomllib.loads(configuration)["data"] == f"/var/lib/{unit['StateDirectory']}"
    machine = Machine(Network(tmp_path, ["server", "node1", "node2", "node3"]), "server")
    machine.configure(unit["ExecStart"].split(), dict([unit["Environment"].split("=")]))
    assert exit_code(machine, unit["ExecStartPre"].split()) == 1

    Path(machine.env["SEALOG_CONFIG"]).write_text(machine.localize(configuration))
    assert exit_code(machine, unit["ExecStartPre"].split()) == 0
    with running([machine]):
        assert_serves(machine, "127.0.0.1:9092", nodes=1)
