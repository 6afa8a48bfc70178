"""Generates docs/reference/topic-settings.md."""

from __future__ import annotations

from broker.config.broker_config import BrokerConfig
from broker.config.topic_settings import SETTINGS, Setting

_INTRODUCTION = """\
<!-- Generated from broker/config/topic_settings.py by `python -m tools.docgen`. Do not edit. -->

# Topic settings

sealog accepts every topic setting of Apache Kafka 4.4.0 and parses values as Kafka does: whitespace around a value or
a list item is ignored, `true` and `false` can be in any letter case, and DescribeConfigs returns the canonical
spelling. An unknown name or an invalid value gets INVALID_CONFIG, and nothing is changed.

Set them with CreateTopics, AlterConfigs or IncrementalAlterConfigs, for example:

```sh
kafka-configs.sh --bootstrap-server localhost:9092 --alter --topic orders --add-config min.insync.replicas=2
```

Where a default names a broker setting, change the default in the configuration file (first name) or on a running
cluster (second name).
"""

_STORED_ONLY = """\
These are validated, stored and returned by DescribeConfigs, so that tools such as MirrorMaker can copy a topic with all
its settings. They change nothing.
"""


def topic_settings_page() -> str:
    """Return the page as Markdown."""
    lines = [_INTRODUCTION, "## Settings that take effect", ""]
    lines += _table("Description", has_effect=True)
    lines += ["", "## Settings without effect", "", _STORED_ONLY]
    lines += _table("Why it has no effect", has_effect=False)
    return "\n".join(lines) + "\n"


def _table(last_column: str, *, has_effect: bool) -> list[str]:
    rows = [
        f"| `{name}` | {setting.type.valid} | {_default(setting)} | {setting.description} |"
        for name, setting in sorted(SETTINGS.items())
        if setting.has_effect == has_effect
    ]
    return [f"| Setting | Values | Default | {last_column} |", "|---|---|---|---|", *rows]


def _default(setting: Setting[object]) -> str:
    text = setting.default_text(BrokerConfig())
    shown = f"`{text}`" if text else "none"
    if setting.broker_field is None:
        return shown
    return f"{shown} (`{setting.broker_field}`, `{setting.broker_name}`)"
