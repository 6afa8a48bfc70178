"""Real faults, seen through Prometheus's alerts, `sealog cluster status`, readiness and the log."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import yaml

from tests.support.shim import require
from tests.support.toolchains import require_program
from tests.system.operations.prometheus import DEPLOY, Prometheus, prometheus
from tests.system.operations.site import Site, http, single_broker, three_nodes, until


def empty_dashboard_queries(server: Prometheus) -> list[str]:
    panels = json.loads((DEPLOY / "grafana" / "sealog.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    assert len(queries) > 25
    results = {
        one: server.query(one.replace("$job", "sealog").replace("$__rate_interval", "1m")) for one in queries
    }
    return [one for one, series in results.items() if all(each["value"][1] == "NaN" for each in series)]


def problems(site: Site) -> set[str]:
    return {one["kind"] for one in json.loads(site.cli("cluster", "status", "--json").output)["problems"]}


def test_dashboard_and_alerts_follow_a_cluster_through_faults(tmp_path: Path) -> None:
    with (
        three_nodes(tmp_path, "transaction_stuck_ms = 1000") as (site, brokers),
        prometheus(tmp_path, site.urls) as server,
    ):
        topic, producer = site.new_topic(), site.producer("stuck", timeout_ms=600_000)
        until(lambda: site.cli("cluster", "status").exit_code == 0, "a healthy cluster")
        until(lambda: not server.firing() - {"EventLoopSaturated", "SlowFlushes"}, "no alerts")
        site.commit_offset("slow", topic, 0)
        site.cli("topic", "describe", "absent")
        producer.begin_transaction()
        site.write(producer, topic, [b"x"] * 10_001)
        producer.commit_transaction()
        producer.begin_transaction()
        site.write(producer, topic, [b"x"])
        until(
            lambda: {"TransactionStuck", "ConsumerGroupLagging"} <= server.firing(), "the client-side alerts"
        )
        # The coordinator queries its deadline index only when a deadline has passed.
        expiring = site.producer("expiring", timeout_ms=5_000)
        expiring.begin_transaction()
        site.write(expiring, topic, [b"x"])
        until(lambda: not empty_dashboard_queries(server), "data for every dashboard query")
        assert "transaction_stuck" in problems(site)
        assert site.cli("txn", "abort", "stuck", "--yes").exit_code == 0
        until(lambda: "TransactionStuck" not in server.firing(), "the alert to end")

        survivor = brokers.leader()
        first, second = (node for node in brokers.nodes if node != survivor)
        site.url = site.urls[survivor]
        # A slow start or a stall may already have made the node unreachable once.
        logged_before = len(brokers.log(survivor))
        brokers.kill(first)
        until(
            lambda: {"NodeDown", "NodeUnreachable", "RangeUnderReplicated"} <= server.firing(),
            "a dead node's alerts",
        )
        until(lambda: problems(site) == {"node_unreachable", "range_under_replicated"}, "a new leader")
        site.write(site.producer(), topic, [b"missed"])
        status = site.cli("cluster", "status")
        assert status.exit_code == 1
        assert "is degraded" in status.output
        assert re.search(rf"^{topic} 0 .* node {first} is \d+ behind$", status.output, re.MULTILINE), (
            status.output
        )
        assert re.search(rf"^ +{first}  \S+ +- +unreachable ", status.output, re.MULTILINE), status.output
        assert "1,001" not in status.output
        assert http(f"{site.url}/health/ready")[0] == 200
        line = f"WARNING problem node_unreachable: node {first} is unreachable"
        until(lambda: line in brokers.log(survivor)[logged_before:], "the log line")

        brokers.kill(second)
        until(
            lambda: {"NoController", "RangeLeaderless"} <= server.firing(), "the alerts for a lost majority"
        )
        # Another range may have fired the alert. If the survivor leads this one, it steps down a little later.
        leaderless = f"critical: range {topic} 0 has no leader"
        until(lambda: leaderless in site.cli("cluster", "status").output, "the range to lose its leader")
        assert site.cli("cluster", "status").exit_code == 1
        code, readiness = http(f"{site.url}/health/ready")
        assert (code, "no_controller" in readiness["problems"]) == (503, True)
        assert http(f"{site.url}/health/live")[0] == 200
        assert http(f"{site.url}/api/v1/transactions")[0] == 503
        assert site.api("cluster")["health"] == "critical"
        assert brokers.log(survivor)[logged_before:].count(line) == 1


def test_storage_errors_fire_alerts_and_are_logged_as_json(tmp_path: Path) -> None:
    control = tmp_path / "faults"
    options = {"preload": [require("faults")], "env": {"FAULTS_CONTROL": str(control)}}
    with (
        single_broker(tmp_path, 'logging_format = "json"', **options) as (site, broker),
        prometheus(tmp_path, site.urls) as server,
    ):
        topic = site.new_topic()
        (folder,) = broker.range_directories(topic)
        control.write_text(f"write 5 -1 {folder}/\n")
        assert site.cli("topic", "produce", topic, stdin="lost\n").exit_code == 1
        until(lambda: "ReplicaFailed" in server.firing(), "the storage alert")
        assert http(f"{site.url}/health/ready")[0] == 503
        assert site.metric("sealog_request_errors_total{api=Produce,error=KAFKA_STORAGE_ERROR}") == 1
        lines = [json.loads(line) for line in broker.log_tail(1 << 20).splitlines()]
        (logged,) = (one for one in lines if one.get("problem") == "replica_failed")
        assert (logged["level"], logged["subject"]) == ("error", f"{topic} 0 on node 1")


def test_the_remaining_rules_fire_on_recorded_series_after_their_delay(tmp_path: Path) -> None:
    """These faults need privileges, take minutes to build up, or are repaired before a scrape sees them."""
    promtool = require_program("promtool", "the alert rules are tested with it")
    slow = {'le="0.05"': "0+1x30", 'le="1.0"': "0+2x30", 'le="+Inf"': "0+2x30"}
    series = {
        'sealog_problems{kind="disk_low"}': "1x30",
        'sealog_problems{kind="disk_full"}': "1x30",
        'sealog_problems{kind="cleanup_failed"}': "1x30",
        'sealog_problems{kind="replica_damaged"}': "1x30",
        'sealog_problems{kind="replica_rebuilding"}': "1x30",
        'sealog_problems{kind="replica_lost"}': "1x30",
        'sealog_problems{kind="data_repaired"}': "1x30",
        'sealog_problems{kind="remote_write_failed"}': "1x30",
        'sealog_problems{kind="remote_read_failed"}': "1x30",
        'sealog_problems{kind="backup_failed"}': "1x30",
        "sealog_backup_age_seconds": "7300+60x30",
        "sealog_backup_interval_seconds": "3600x30",
        "sealog_remote_backlog_bytes": "1000x30",
        "sealog_internal_errors_total": "0+1x30",
        **{f"sealog_flush_duration_seconds_bucket{{{bucket}}}": values for bucket, values in slow.items()},
        **{f"sealog_event_loop_lag_seconds_bucket{{{bucket}}}": values for bucket, values in slow.items()},
    }
    early = ["SealogDiskFull", "SealogReplicaDamaged", "SealogInternalErrors"]
    early += ["SealogReplicaLost", "SealogDataRepaired", "SealogRemoteReadFailed"]
    late = [*early, "SealogDiskLow", "SealogCleanupFailed", "SealogSlowFlushes", "SealogEventLoopSaturated"]
    late += ["SealogReplicaRebuilding", "SealogRemoteWriteFailed", "SealogRemoteBacklog"]
    late += ["SealogBackupFailed", "SealogBackupOld"]
    checks = [
        {
            "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": time,
            "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in names],
        }
        for time, names in (("3m", early), ("20m", late))
    ]
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}
    rules = str(DEPLOY / "prometheus" / "alerts.yml")
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": [rules], "tests": [test]}))
    result = subprocess.run(
        [promtool, "test", "rules", str(tmp_path / "test.yml")], capture_output=True, text=True
    )
    assert result.returncode == 0, result.stdout + result.stderr
