"""Stock clients against brokers whose packets and pages the kernel really loses.

SEALOG_NAMESPACE_FAULTS adds that many random faults. SEALOG_CLUSTER_SEED reproduces their plan.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path

import pytest
from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient

from tests.support.campaigns import campaign_seed, campaign_size
from tests.system.cluster.harness.broker_load import TOPICS, BrokerLoad
from tests.system.cluster.harness.campaign import Campaign, Limits
from tests.system.cluster.harness.faults import Fault, Kind, Trouble, troubles
from tests.system.cluster.harness.namespaces import NamespaceCluster, require_namespaces
from tests.system.crash.clients import RDKAFKA
from tests.system.crash.isolated import isolated

TIMEOUT_S = 60
FIRST_KINDS: tuple[Kind, ...] = ("no udp", "no tcp", "remount", "remount all")


def test_a_cluster_loses_nothing_and_serves_during_each_fault(tmp_path: Path) -> None:
    require_namespaces()
    count = campaign_size("SEALOG_NAMESPACE_FAULTS", 0, soak=33)
    isolated(run_campaign, tmp_path, campaign_seed("SEALOG_CLUSTER_SEED"), count)


def faults_of_a_leader(cluster: NamespaceCluster) -> Iterator[Trouble]:
    """Aim each fault at the node that then leads a partition whose progress the campaign awaits."""
    admin = AdminClient(RDKAFKA | {"bootstrap.servers": cluster.bootstrap})
    for kind in FIRST_KINDS:
        leader = -1
        while leader < 0:
            partitions = admin.list_topics(TOPICS[0], TIMEOUT_S).topics[TOPICS[0]].partitions
            leader = partitions[0].leader if partitions else -1
        yield Trouble((Fault(kind, leader),), 2.5 if kind == "no udp" else 0.2, False)


def run_campaign(folder: Path, seed: int, count: int) -> None:
    with NamespaceCluster(folder) as cluster, closing(BrokerLoad(cluster.bootstrap, seed)) as load:
        plan = chain(faults_of_a_leader(cluster), troubles(seed, count, cluster.nodes, cluster.fault_kinds))
        limits = Limits(start_s=TIMEOUT_S, back_s=TIMEOUT_S)
        violations = Campaign(
            cluster, load, seed=seed, faults=len(FIRST_KINDS) + count, plan=plan, limits=limits
        ).run()
        assert not violations, "\n".join(map(str, violations[:30]))


def test_an_open_transaction_survives_a_kill_but_not_the_loss_of_its_write(tmp_path: Path) -> None:
    require_namespaces()
    isolated(commit_after_faults, tmp_path)


def commit_after_faults(folder: Path) -> None:
    with NamespaceCluster(folder, 1, "flush_linger_ms = 60000") as broker:
        producer = Producer(RDKAFKA | {"bootstrap.servers": broker.bootstrap, "transactional.id": "p"})
        producer.init_transactions(TIMEOUT_S)

        def commit_after(fault: Fault) -> None:
            producer.begin_transaction()
            producer.produce("t", b"value", partition=0)
            assert producer.flush(TIMEOUT_S) == 0
            # This flushes the coordinator's record of the transaction, but not its write.
            other = Producer(RDKAFKA | {"bootstrap.servers": broker.bootstrap, "transactional.id": "p#other"})
            other.init_transactions(TIMEOUT_S)
            trouble = Trouble((fault,), 0, False)
            broker.begin(trouble)
            broker.end(trouble)
            producer.commit_transaction(TIMEOUT_S)

        commit_after(Fault("kill", 1))
        with pytest.raises(KafkaException) as refused:
            commit_after(Fault("remount", 1))
        assert refused.value.args[0].txn_requires_abort(), refused.value
        assert "has lost unflushed writes" in broker.logs()
