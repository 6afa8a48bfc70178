"""Settings come from a file, variables and flags, and `sealog config check` says which."""

from __future__ import annotations

import json
import os
import re
import tomllib
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner, Result

from broker.cli.main import main
from broker.cli.security.users import initial_user_line
from broker.cli.settings import OTHER_VARIABLES, SERVICE_LINK, warn_of_misspelled_variables
from broker.config.broker_config import BrokerConfig, read_settings
from broker.config.sources import _root, _walk, variables

ROOT = Path(__file__).resolve().parents[4]


@pytest.fixture(autouse=True)
def clean_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("SEALOG_")]:
        monkeypatch.delenv(name)


def check(*arguments: str, **environment: str) -> Result:
    return CliRunner().invoke(main, ["config", "check", *arguments], env=environment, catch_exceptions=False)


def shown(*arguments: str, **environment: str) -> dict[str, tuple[object, str]]:
    result = check("--json", *arguments, **environment)
    assert result.exit_code == 0, result.output
    return {name: (row["value"], row["source"]) for name, row in json.loads(result.stdout).items()}


def test_flags_override_variables_which_override_the_file() -> None:
    Path("f.toml").write_text('data = "f"\nnode_id = 1\nsegment_ms = 1\n[limits]\nacls = 1\nusers = 1')
    found = shown(
        *("--set", "node_id=3", "--data", "flag", "--set", "data=set"),
        SEALOG_CONFIG="f.toml",
        SEALOG_DATA="variable",
        SEALOG_NODE_ID="2",
        SEALOG_LIMITS_ACLS="2",
        SEALOG_SEGMENT_MS="",
    )
    assert found == {
        "data": ("flag", "--data"),
        "node_id": (3, "--set"),
        "segment_ms": (1, "f.toml"),
        "limits.acls": (2, "$SEALOG_LIMITS_ACLS"),
        "limits.users": (1, "f.toml"),
    }
    assert shown("--all")["node_id"] == (1, "default")
    assert sorted(os.listdir()) == ["f.toml"]


def test_every_default_can_be_written_as_a_variable_and_as_a_flag() -> None:
    defaults = msgspec.to_builtins(BrokerConfig())
    environment, assignments = {}, []
    for variable, name in variables(BrokerConfig).items():
        value = defaults
        for key in name:
            value = value[key] if value is not None else None
        if value not in (None, ""):
            environment[variable] = value if isinstance(value, str) else json.dumps(value)
            assignments.append(f"{'.'.join(name)}={environment[variable]}")
    assert len(environment) > 80
    for settings in (read_settings(None, environment), read_settings(None, {}, assignments)):
        assert settings.build() == BrokerConfig()
        assert all(settings.source(variables(BrokerConfig)[one]) != "default" for one in environment)


def test_lists_and_tables_are_parsed() -> None:
    found = shown(
        *("--set", "listeners.in-side.listen=127.0.0.1:2", "--set", 'admin_allowed_hosts=["a,b"]'),
        SEALOG_LISTENERS='{in-side = {listen = "127.0.0.1:1", protocol = "PLAINTEXT"}}',
        SEALOG_CLEANUP_POLICY="compact, delete",
        SEALOG_KERNEL_FLUSH="False",
        SEALOG_BROKER_RACK="007",
    )
    assert {name: value for name, (value, _) in found.items()} == {
        "listeners.in-side.listen": "127.0.0.1:2",
        "listeners.in-side.protocol": "PLAINTEXT",
        "admin_allowed_hosts": ["a,b"],
        "cleanup_policy": ["compact", "delete"],
        "kernel_flush": False,
        "broker_rack": "007",
    }


@pytest.mark.parametrize(
    ("arguments", "environment", "message"),
    [
        ("", {"SEALOG_NODE_ID": "one"}, "$SEALOG_NODE_ID: node_id: expected an integer, got 'one'"),
        ("", {"SEALOG_LIMITS_ACLS": "0"}, "$SEALOG_LIMITS_ACLS: limits.acls: Expected `int` >= 1"),
        ("", {"SEALOG_KERNEL_FLUSH": "maybe"}, "expected true or false"),
        ("", {"SEALOG_LISTENERS": "a:1"}, "expected a TOML array or inline table"),
        ("", {"SEALOG_ADMIN_LISTEN": "9644"}, "not HOST:PORT (admin_listen from $SEALOG_ADMIN_LISTEN)"),
        (
            "",
            {"SEALOG_SECURITY_TLS_CERT_FILE": "c"},
            "security.tls: Object missing required field `key_file`",
        ),
        (
            "--set limits.conections=1",
            {},
            "unknown setting limits.conections; did you mean limits.connections?",
        ),
        ("--set data.more=1", {}, "--set: unknown setting data.more"),
        ("--set data", {}, "expected NAME=VALUE"),
        (
            "--set listeners.a.listen=h:1",
            {},
            "--set: listeners[...]: Object missing required field `protocol`",
        ),
        ("--log-format xml", {}, "--log-format: logging_format: expected one of json, text"),
        ("--config missing.toml", {}, "missing.toml: [Errno 2]"),
        ("--peers 2@h:1", {}, "node 1 is not among the peers [2] (peers from --peers)"),
        ("--peers 1@h:1", {}, "a cluster needs a secret"),
        (
            "--set security.protocol=SSL",
            {"SEALOG_SECURITY_TLS_CERT_FILE": "no.pem", "SEALOG_SECURITY_TLS_KEY_FILE": "no.key"},
            "no.pem",
        ),
    ],
)
def test_an_error_names_the_source_and_the_setting(arguments: str, environment: dict, message: str) -> None:
    result = check(*arguments.split(), **environment)
    assert result.exit_code == 1
    assert message in result.stderr


def test_credentials_are_not_shown() -> None:
    credential = tomllib.loads(initial_user_line("admin", "a password"))["admin"][0]
    oauth = '{jwks_url = "https://me:p@hunter2@idp/keys?key=hunter2", issuer = "i", audience = "a"}'
    for output in ((), ("--json",)):
        result = check(
            *("--all", *output, "--peers", "1@127.0.0.1:1", "--set", f"security.oauth={oauth}"),
            SEALOG_SECURITY_INITIAL_USERS=f'{{admin = ["{credential}"]}}',
            SEALOG_CLUSTER_SECRET="hunter2" * 3,
        )
        assert result.exit_code == 0, result.output
        assert "security.initial_users.admin" in result.output
        assert "hunter2" not in result.output
        assert credential[-20:] not in result.output


@pytest.mark.parametrize(
    ("setting", "exit_code"),
    [
        ('options={secret_access_key = "hunter2", aws_sse_customer_key_base64 = "hunter2"}', 0),
        ('options={endpoint = "https://me:hunter2@store"}', 0),
        ("url=s3://me:hunter2@bucket/prefix", 1),
        ("url=s3://me:hunter2/+@bucket/prefix", 1),
        ("url=az://container/prefix?sig=hunter2", 1),
        ("url=https://account.blob.core.windows.net/container?sig=hunter2", 1),
        ("url=abfss://container@account.dfs.core.windows.net/prefix", 0),
    ],
)
def test_the_credentials_of_the_object_store_are_not_shown(setting: str, exit_code: int) -> None:
    result = check("--set", f"remote_storage.{setting}")
    assert result.exit_code == exit_code, result.output
    assert "hunter2" not in result.output


def test_unknown_variables_are_reported_but_service_links_are_not(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    links = ["SERVICE_HOST", "SERVICE_PORT_KAFKA", "PORT", "PORT_9092_TCP_ADDR", "PEERS_PORT"]
    for name in ["NUM_PARTITION", "OTHER_PROGRAM", "BOOTSTRAP_SERVER", *links]:
        monkeypatch.setenv(f"SEALOG_{name}", "tcp://10.0.0.1:9092")
    misspelled = "$SEALOG_NUM_PARTITION is not a setting and is ignored; did you mean $SEALOG_NUM_PARTITIONS?"
    result = check()
    assert result.exit_code == 0
    assert result.stderr.splitlines() == [
        f"Warning: {misspelled}",
        "Warning: $SEALOG_OTHER_PROGRAM is not a setting and is ignored",
    ]
    warn_of_misspelled_variables()
    assert caplog.messages == [misspelled]


def test_no_variable_has_two_meanings() -> None:
    names = variables(BrokerConfig)
    assert len(names) == len(list(_walk(_root(BrokerConfig))))
    assert not OTHER_VARIABLES & names.keys()
    assert [name for name in names if SERVICE_LINK.fullmatch(name)] == []


def test_the_example_in_the_guide_is_the_real_output() -> None:
    text = (ROOT / "docs/operations/broker.md").read_text(encoding="utf-8")
    Path("sealog.toml").write_text(re.findall(r"```toml\n(.*?)```", text, re.DOTALL)[0])
    result = check("--config", "sealog.toml", "--set", "limits.connections=100", SEALOG_NUM_PARTITIONS="12")
    assert f"limits.connections=100\n{result.stdout}```" in text
