"""sealog's responses match Apache Kafka's, apart from the deliberate differences.

Each case runs on one sealog broker and on three. This is a single test because its coverage checks need all cases.
The default run takes three versions of each case, and `--soak` and `./run compare` take all.
"""

import pytest

from tests.support.campaigns import sized
from tests.support.raw.kafka import RawKafka
from tests.system.compare import suites  # noqa: F401  (registers the cases)
from tests.system.compare.cases import CASES, sample, served, some
from tests.system.compare.differences import DIFFERENCES, on_purpose
from tests.system.compare.report import Report
from tests.system.compare.servers import KAFKA, Servers
from wire.apis import APIS


@pytest.mark.xdist_group("compare")
@pytest.mark.timeout(1_800)
def test_responses_match_kafka_except_for_listed_differences(servers: Servers) -> None:
    report = Report()
    for case in sized(sample(CASES), soak=CASES):
        try:
            report.outcomes.append(servers.run(case))
        except AssertionError as error:
            report.failed[case.id] = str(error)
    assert report.is_good, "\n".join(report.lines())

    met = {each for outcome in report.outcomes for found in outcome.found for each in on_purpose(found)}
    assert [each for each in DIFFERENCES if each not in met] == [], "listed differences that no case triggers"

    # The cases must cover the lowest, middle and highest common version of every API that Kafka advertises.
    with RawKafka(servers.address(KAFKA)) as kafka:
        answer = kafka.call("api_versions", 3, client_software_name="compare", client_software_version="1")
    served_there = {each.api_key: each.max_version for each in answer.api_keys}
    asked = {each for outcome in report.outcomes for each in outcome.asked}
    missing = {}
    for api in APIS.values():
        if not api.is_private:
            assert served(api.module)[-1] == min(api.max_version, served_there[api.key]), api.name
            missing[api.name] = [each for each in some(api.module) if (api.module, each) not in asked]
    assert {name: versions for name, versions in missing.items() if versions} == {}
