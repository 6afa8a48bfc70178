"""docs/operations/tenants.md on real processes, with the directories that `sealog init` and `sealog cert` write."""

import contextlib
import shutil
import sys
from dataclasses import replace

import pytest
from cryptography import x509

from broker.config.broker_config import read_settings, validated
from tests.support.broker_process import ServerProcess, free_port
from tests.support.secure import sealog
from tests.system.security.flows import wait_for
from wire.apis import ApiKey
from wire.client import AuthenticationError, ClientSecurity, Connection, read_properties


class Node(ServerProcess):
    def command(self):
        return [
            sys.executable,
            "-m",
            "broker",
            "serve",
            "--config",
            str(self.data / "sealog.toml"),
            "--admin-listen",
            "off",
        ]


def is_served(connection):
    try:
        return len(connection.call(ApiKey.METADATA, 12).brokers) == 3
    except OSError:
        return False


def test_the_tenant_that_exhausts_a_limit_is_found_and_evicted(tmp_path, monkeypatch):
    shared, nodes = tmp_path / "shared", [Node(tmp_path / f"machine-{number}") for number in (1, 2, 3)]
    sealog("init", "--secure", shared, *(f"--node={node.address}/{free_port()}" for node in nodes))
    monkeypatch.setenv("SEALOG_COMMAND_CONFIG", str(shared / "admin.properties"))
    admin = ClientSecurity.from_properties(read_properties(str(shared / "admin.properties")))
    alice, bob = (replace(admin, username=name, password="secret") for name in ("alice", "bob"))

    def connect(node, security):
        with contextlib.suppress(OSError, AuthenticationError):
            connection = stack.enter_context(Connection("127.0.0.1", node.port, security=security))
            return connection if is_served(connection) else None
        return None

    with contextlib.ExitStack() as stack:
        for number, node in enumerate(nodes, 1):
            shutil.move(shared / f"node-{number}", node.data)
            node.launch()
            stack.enter_context(node)
        wait_for(lambda: all(node.check_alive() or connect(node, admin) for node in nodes))
        sealog("tenant", "share", "--user", "bob", "connections=5")
        for name in ("bob", "alice"):
            sealog("user", "set", name, "--password-stdin", stdin="secret\n")
        wait_for(lambda: all(connect(node, alice) for node in nodes))

        of_bob = [connect(nodes[0], bob), *(connect(nodes[1], bob) for _ in range(6))]
        assert of_bob.pop() is None
        assert all(of_bob)
        of_alice = connect(nodes[1], alice)
        assert (
            " ".join(sealog("tenant", "list").splitlines()[1].split()) == "User:bob connections 2 5 5 100% 1"
        )
        assert "User:bob would exceed its share of 5 connections" in nodes[1].log.read_text()

        assert "super user" in sealog("tenant", "evict", "admin", "--yes", fails=True)
        assert "Evicted bob" in sealog("tenant", "evict", "bob", "--yes")
        assert not any(map(is_served, of_bob))
        assert not any(connect(node, bob) for node in nodes)
        assert "blocked" in sealog("tenant", "describe", "bob")
        sealog("tenant", "readmit", "bob")
        wait_for(lambda: connect(nodes[1], bob))

        assert is_served(of_alice)
        sealog("user", "delete", "alice", "--yes")
        wait_for(lambda: not is_served(of_alice))
        assert not any("Traceback" in node.log.read_text() for node in nodes)


def test_each_node_and_client_gets_its_own_key(tmp_path):
    sealog("init", "--secure", tmp_path, "--node", "one", "--node", "[::1]:19092")
    assert "cluster add 7 --peer seven:9192" in sealog("cert", "node", tmp_path, 7, "seven")
    assert "nothing was written" in sealog("cert", "node", tmp_path, 1, "other", fails=True)
    sealog("cert", "client", tmp_path, "billing")
    assert len({one.read_text() for one in tmp_path.rglob("*.key")}) == 5
    assert {one.suffix for one in tmp_path.rglob("*") if one.stat().st_mode & 0o077} <= {".crt"}
    path = tmp_path / "node-7" / "sealog.toml"
    config = validated(read_settings(str(path), {}))
    assert config.peers == ["1@one:9192", "2@[::1]:19192", "7@seven:9192"]
    assert config.security.max_session_ms
    assert len(config.security.default_quotas) == 3

    certificate = path.with_name("server.crt")
    old = x509.load_pem_x509_certificate(certificate.read_bytes())
    sealog("cert", "renew", tmp_path, certificate, "--days", 700)
    new = x509.load_pem_x509_certificate(certificate.read_bytes())
    assert new.not_valid_after_utc > old.not_valid_after_utc
    assert list(new.extensions) == list(old.extensions)
    sealog("config", "check", "--config", path)
    sealog("init", "--secure", tmp_path / "other")
    assert "another authority" in sealog("cert", "renew", tmp_path / "other", certificate, fails=True)


def test_a_new_node_is_told_which_copied_settings_to_edit(tmp_path):
    sealog("init", "--secure", tmp_path, "--node", "one")
    assert "Warning" not in sealog("cert", "node", tmp_path, 2, "two")
    path = tmp_path / "node-1" / "sealog.toml"
    path.write_text(f'rack = "a"\n{path.read_text()}[listeners.services]\nlisten = "one:9093"\n')
    output = sealog("cert", "node", tmp_path, 3, "three")
    assert "[listeners.services] has the addresses of node-1" in output
    assert "not copied from node-1: rack" in output


@pytest.mark.parametrize("nodes", [["a", "a"], ["a", "a:9192"], ["0.0.0.0"], ["a,b"], ["a:x"], ["a/0"], [""]])
def test_addresses_that_cannot_form_a_cluster_are_refused(tmp_path, nodes):
    sealog("init", "--secure", tmp_path, *(f"--node={one}" for one in nodes), fails=True)
    assert not any(tmp_path.iterdir())
