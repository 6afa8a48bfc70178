"""What the documents say is what the code does."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec

from broker.config.broker_config import BrokerConfig, Limits, listeners_of
from broker.config.security_config import ListenerConfig, OAuthConfig, SecurityConfig, TlsConfig
from tests.system.clients.features import markdown
from tools.docgen import permissions, topic_settings
from tools.docgen.api_table import NOTES, api_table
from tools.docgen.differences_table import differences_table
from wire.apis import APIS

ROOT = Path(__file__).resolve().parents[3]


def test_the_api_table_is_the_one_served() -> None:
    """Mend it with: python -m tools.docgen.api_table"""
    assert api_table() in (ROOT / "docs" / "compatibility.md").read_text(encoding="utf-8")
    assert set(NOTES) <= {api.name for api in APIS.values()}


def test_the_table_of_differences_is_the_one_that_answers_are_held_to() -> None:
    """Mend it with: python -m tools.docgen.differences_table"""
    assert differences_table() in (ROOT / "docs" / "compatibility.md").read_text(encoding="utf-8")


def test_the_table_of_clients_names_the_versions_that_are_tested() -> None:
    """tests/system/clients/test_feature_table.py holds its cells to what ran. Mend it with: python -m
    tools.docgen.client_table"""
    assert markdown([]) in (ROOT / "docs" / "compatibility.md").read_text(encoding="utf-8")


def test_the_settings_in_the_operations_guide_are_all_of_them_with_their_defaults() -> None:
    text = (ROOT / "docs" / "operations.md").read_text(encoding="utf-8")
    block = re.search(r"```toml\n(.*?)```", text, re.DOTALL)
    assert block is not None
    shown = msgspec.toml.decode(block[1])
    msgspec.convert(shown, BrokerConfig)
    defaults = msgspec.to_builtins(BrokerConfig())
    del defaults["security"], defaults["listeners"]  # in the security guide
    assert set(shown) | {"limits"} == set(defaults)
    assert set(shown["limits"]) == set(Limits.__struct_fields__)
    assert shown["limits"] == defaults["limits"]
    of_a_place = {"data", "listen", "advertised_listener", "admin_listen", "cluster_secret_file"}
    assert {k: v for k, v in shown.items() if k not in of_a_place | {"limits"}} == {
        k: v for k, v in defaults.items() if k not in of_a_place | {"limits"}
    }


def test_links_between_documents_lead_somewhere() -> None:
    for page in [*ROOT.glob("*.md"), *(ROOT / "docs").glob("*.md")]:
        for target in re.findall(r"\]\(([^)#:]+)\)", page.read_text(encoding="utf-8")):
            assert (page.parent / target).exists(), f"{page.name} links to {target}"


def test_every_command_of_the_entry_script_is_named_in_its_help() -> None:
    script = (ROOT / "run").read_text(encoding="utf-8")
    words = re.findall(r"^(\w+)\)$", script, re.MULTILINE)
    assert {"demo", "test", "bench"} <= set(words)
    head = script.split("set -euo")[0]
    for word in words:
        assert f"./run {word}" in head


def test_the_permissions_page_is_up_to_date() -> None:
    """Fix it with: python -m tools.docgen.permissions"""
    assert permissions.PAGE.read_text(encoding="utf-8") == permissions.permissions_page()


def test_the_security_guide_has_valid_examples_and_names_every_setting() -> None:
    text = (ROOT / "docs" / "operations" / "security.md").read_text(encoding="utf-8")
    for example in re.findall(r"```toml\n(.*?)```", text, re.DOTALL):
        listeners_of(msgspec.toml.decode(example, type=BrokerConfig))
    for table in (SecurityConfig, TlsConfig, OAuthConfig, ListenerConfig):
        assert [name for name in table.__struct_fields__ if name not in text] == []


def test_the_topic_settings_page_is_up_to_date() -> None:
    """Fix it with: python -m tools.docgen.topic_settings"""
    assert topic_settings.PAGE.read_text(encoding="utf-8") == topic_settings.topic_settings_page()
