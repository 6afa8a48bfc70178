"""The handwritten parts of the documentation agree with the code."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec

from broker.config.broker_config import BrokerConfig, listeners_of
from broker.config.security_config import ListenerConfig, OAuthConfig, SecurityConfig, TlsConfig
from tests.system.clients.features import markdown
from tools.docgen.api_table import NOTES
from wire.apis import APIS

ROOT = Path(__file__).resolve().parents[3]


def test_every_api_note_belongs_to_a_served_api() -> None:
    assert set(NOTES) <= {api.name for api in APIS.values()}


def test_the_client_table_names_the_tested_versions() -> None:
    """A complete run of tests/system/clients checks the cells. Update with `python -m tools.docgen.client_table`."""
    assert markdown([]) in (ROOT / "docs/reference/compatibility.md").read_text(encoding="utf-8")


def test_the_example_configuration_is_valid() -> None:
    text = (ROOT / "docs/operations/broker.md").read_text(encoding="utf-8")
    (example,) = re.findall(r"```toml\n(.*?)```", text, re.DOTALL)
    listeners_of(msgspec.toml.decode(example, type=BrokerConfig))


def test_every_command_of_the_entry_script_is_named_in_its_help() -> None:
    script = (ROOT / "run").read_text(encoding="utf-8")
    words = re.findall(r"^(\w+)\)$", script, re.MULTILINE)
    assert {"demo", "test", "bench"} <= set(words)
    head = script.split("set -euo")[0]
    for word in words:
        assert f"./run {word}" in head


def test_the_security_guide_has_valid_examples_and_names_every_setting() -> None:
    text = (ROOT / "docs" / "operations" / "security.md").read_text(encoding="utf-8")
    for example in re.findall(r"```toml\n(.*?)```", text, re.DOTALL):
        listeners_of(msgspec.toml.decode(example, type=BrokerConfig))
    for table in (SecurityConfig, TlsConfig, OAuthConfig, ListenerConfig):
        assert [name for name in table.__struct_fields__ if name not in text] == []
