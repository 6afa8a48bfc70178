"""The `sealog` command."""

from __future__ import annotations

import gc
import importlib
from pathlib import Path
from typing import Any

import click

from broker.cli.lean_imports import avoid_unused_imports
from broker.cli.settings import settings_from, settings_options, warn_of_misspelled_variables
from broker.config.sources import ConfigError

LAZY_COMMANDS = {
    "acl": ("broker.cli.security.acls", "acl"),
    "cert": ("broker.cli.security.certificates", "cert"),
    "tenant": ("broker.cli.security.tenants", "tenant"),
    "init": ("broker.cli.security.init", "init"),
    "quota": ("broker.cli.security.quotas", "quota"),
    "user": ("broker.cli.security.users", "user"),
    "cluster": ("broker.cli.cluster_commands", "cluster"),
    "config": ("broker.cli.settings", "config"),
    "dump": ("broker.cli.dump.command", "dump"),
    "multi-producer": ("broker.cli.multi_producer_commands", "multi_producer"),
    "queue": ("broker.cli.admin.queue", "queue"),
    "group": ("broker.cli.admin.group", "group"),
    "restore": ("broker.cli.admin.backup", "restore"),
    "backup": ("broker.cli.admin.backup", "backup"),
    "topic": ("broker.cli.admin.topic", "topic"),
    "txn": ("broker.cli.admin.txn", "txn"),
    "layout": ("broker.cli.layout_commands", "layout"),
    "merge": ("broker.cli.layout_commands", "merge"),
    "seal": ("broker.cli.layout_commands", "seal"),
    "split": ("broker.cli.layout_commands", "split"),
}
"""The (module, attribute) of each command that is imported on demand."""


class Commands(click.Group):
    """Imports a command only when it is called, so that `serve` starts quickly."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted([*super().list_commands(ctx), *LAZY_COMMANDS])

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in LAZY_COMMANDS:
            return super().get_command(ctx, cmd_name)
        avoid_unused_imports()
        module, name = LAZY_COMMANDS[cmd_name]
        command: click.Command = getattr(importlib.import_module(module), name)
        return command


@click.group(cls=Commands, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="sealog")
def main() -> None:
    """sealog: a transactional event log that speaks the Kafka protocol."""


@main.command()
@settings_options
def serve(**options: Any) -> None:
    """Serve Kafka clients until SIGTERM or Ctrl-C."""
    avoid_unused_imports()

    # Imports create long-lived objects that the collector would only rescan. It is enabled again after startup.
    gc.disable()

    from broker.app.serve import serve as run
    from broker.metadata.data_directory import ForeignDataDirectory
    from broker.metadata.fatal import Fatal, Removed
    from broker.monitoring.logs import configure_logging
    from storage.io.disk_guard import NO_SPACE
    from storage.io.real_disk import LockHeld
    from storage.segment.format import CorruptLog
    from txn.store import MetaStoreError
    from wire.errors import KafkaError

    config, _ = settings_from(**options)
    configure_logging(config.logging_level, config.logging_format, config.node_id)
    warn_of_misspelled_variables()
    try:
        run(config)
    except Removed as removal:
        click.echo(f"{config.data}: {removal}", err=True)
    except ConfigError as error:
        raise click.ClickException(str(error)) from error
    except LockHeld as error:
        raise click.ClickException(
            f"{config.data}: another sealog process uses this data directory ({error})"
        ) from error
    except (ForeignDataDirectory, CorruptLog, Fatal, MetaStoreError) as error:
        raise click.ClickException(f"{config.data}: {error}") from error
    except KafkaError as error:
        # Recovery found damage while it scanned a log for transactions.
        raise click.ClickException(f"{config.data}: {error.message}") from error
    except OSError as error:
        if error.errno in NO_SPACE:
            raise click.ClickException(
                f"{config.data}: the disk is full ({error.strerror}). Free some space outside this directory, or "
                "enlarge the volume, and start again. Do not delete sealog's files"
            ) from error
        raise click.ClickException(str(error)) from error
    finally:
        gc.enable()


@main.command()
@click.argument("directory", metavar="DIR")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
def check(directory: str, as_json: bool) -> None:
    """Check a data directory without changing it. Exits with 1 if a file is damaged."""
    from broker.cli.admin.common import print_json
    from broker.cli.offline.check import check_node
    from broker.cli.offline.stopped_node import open_directory
    from broker.metadata.data_directory import ForeignDataDirectory, owner_of
    from storage.recovery.check import check_directory

    if not Path(directory).is_dir():
        raise click.ClickException(f"{directory} is not a directory")
    disk = open_directory(directory)
    try:
        owner_of(disk)
    except ForeignDataDirectory as error:
        raise click.ClickException(f"{directory}: {error}") from error
    findings: list[Any] = []
    for checker in (check_directory, check_node):
        for finding in checker(disk):
            findings.append(finding)
            if not as_json:
                click.echo(str(finding))
    damaged = sum(finding.damaged for finding in findings)
    if as_json:
        print_json({"damaged": damaged, "findings": findings})
    if damaged:
        raise click.ClickException(f"{damaged} damaged file(s)")
