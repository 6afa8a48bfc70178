"""The Spark documentation lists exactly the options and jars that exist."""

import re

from pyspark_sealog import option_parsing
from tests.support.broker_process import CHECKOUT

REFERENCE = (CHECKOUT / "docs" / "reference" / "spark-options.md").read_text(encoding="utf-8")


def test_the_reference_has_a_row_for_every_option_and_for_no_other() -> None:
    tables = re.findall(r"^\| Option \|.*?\n\n|^\| Option \|.*\Z", REFERENCE, re.MULTILINE | re.DOTALL)
    first_cells = re.findall(r"^\|([^|]+)\|", "".join(tables), re.MULTILINE)
    assert set(re.findall(r"`([\w.]+)`", "".join(first_cells))) - {"json"} == {
        *option_parsing.SOURCE_OPTIONS,
        *option_parsing.SEGMENT_OPTIONS,
        f"{option_parsing.STORE_OPTION_PREFIX}NAME",
        *option_parsing.SINK_OPTIONS,
        *option_parsing.CLIENT_OPTIONS,
        *option_parsing.REJECTED_OPTIONS,
    }


def test_the_reference_lists_the_ignored_options() -> None:
    section = REFERENCE.partition("## Ignored options")[2].partition("##")[0]
    assert set(re.findall(r"`([\w.]+)`", section)) == set(option_parsing.IGNORED_OPTIONS)


def test_the_guide_names_the_jars_that_the_tests_use() -> None:
    guide = (CHECKOUT / "docs" / "guides" / "spark.md").read_text(encoding="utf-8")
    pom = (CHECKOUT / "tests" / "support" / "spark" / "pom.xml").read_text(encoding="utf-8")
    _project, *jars = re.findall(
        r"<groupId>([\w.]+)</groupId>\s*<artifactId>([\w.-]+)</artifactId>\s*<version>([\d.]+)<", pom
    )
    assert jars
    assert [jar for jar in map(":".join, jars) if jar not in guide] == []
