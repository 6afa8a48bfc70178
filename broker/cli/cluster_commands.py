"""`sealog cluster`: status, add, drain, remove and recover-unsafe."""

from __future__ import annotations

import click

from broker.admin.overview import describe_cluster
from broker.cli.admin.common import EXIT_REFUSED, confirm, json_option, print_json, printable, yes_option
from broker.cli.cluster_progress import coming_in, follow, going_out
from broker.cli.cluster_render import draw
from broker.cli.connect import admin_command
from wire.admin.cluster import Add, Drain, Remove, Request, Response, Status
from wire.apis import ApiKey
from wire.client.routing import Client

node_argument = click.argument("node", type=click.IntRange(min=0))
wait_option = click.option(
    "--wait/--no-wait", default=True, show_default=True, help="Wait for completion and print the progress."
)
timeout_option = click.option(
    "--timeout", "timeout_s", type=float, default=3600.0, show_default=True, help="Seconds to wait at most."
)
dry_run_option = click.option("--dry-run", is_flag=True, help="Print the plan without changing anything.")


@click.group()
def cluster() -> None:
    """Inspect and change the nodes of a cluster."""


@cluster.command()
@click.option("--all", "every_range", is_flag=True, help="Show every range, not only the first ones.")
@click.option(
    "--plan", "show_plan", is_flag=True, help="Show only the next moves of leaders and replicas, and why."
)
@json_option
@admin_command
async def status(client: Client, every_range: bool, show_plan: bool, as_json: bool) -> int:
    """Show the cluster's nodes, replicas and problems. Exits with 1 unless it is healthy.

    Every node is asked for its own view, so this also works while the cluster has no controller.
    """
    if show_plan:
        plan = (await client.ask_controller(ApiKey.SEALOG_CLUSTER, Status())).plan
        if as_json:
            print_json(plan)
        else:
            click.echo("\n".join(plan) or "nothing to move")
        return 0
    overview = await describe_cluster(client)
    if as_json:
        print_json(overview)
    else:
        click.echo("\n".join(map(printable, draw(overview, every_range=every_range))))
    return 0 if overview.health == "healthy" else EXIT_REFUSED


@cluster.command()
@node_argument
@click.option("--peer", metavar="HOST:PORT", required=True, help="The address of the node's peer listener.")
@click.option("--rack", default="", help="The node's rack.")
@wait_option
@timeout_option
@dry_run_option
@json_option
@admin_command
async def add(
    client: Client,
    node: int,
    peer: str,
    rack: str,
    wait: bool,
    timeout_s: float,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Add a node with the unused id NODE. It joins when it is started.

    The node first replicates the metadata as a learner, and becomes a voter when it has caught up.
    """
    request = Add(node=node, peer=peer, rack=rack, dry_run=dry_run)
    await _change(client, request, f"node {node} may start", as_json)
    if wait and not dry_run:
        await follow(client, coming_in, node, timeout_s, as_json)


@cluster.command()
@node_argument
@click.option("--undo", is_flag=True, help="Let the node lead and take replicas again.")
@dry_run_option
@json_option
@admin_command
async def drain(client: Client, node: int, undo: bool, dry_run: bool, as_json: bool) -> None:
    """Move leaderships off NODE, and the replicas that another node can take. Use this before a long downtime."""
    said = f"node {node} is no longer drained" if undo else f"node {node} is being drained"
    await _change(client, Drain(node=node, undo=undo, dry_run=dry_run), said, as_json)


@cluster.command()
@node_argument
@click.option("--cancel", is_flag=True, help="Keep a node whose removal has not finished.")
@wait_option
@timeout_option
@dry_run_option
@yes_option
@json_option
@admin_command
async def remove(
    client: Client,
    node: int,
    cancel: bool,
    wait: bool,
    timeout_s: float,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Remove NODE permanently, whether it is up or down. Its leaderships are transferred first.

    The node's process exits when it learns of the removal. To reuse the machine, add it under a new node id with an
    empty data directory.
    """
    request = Remove(node=node, cancel=cancel, dry_run=dry_run)
    if cancel:
        await _change(client, request, f"node {node} stays in the cluster", as_json)
        return
    confirm(
        f"Remove node {node} permanently? Its id and data directory cannot be used again.", yes or dry_run
    )
    await _change(client, request, f"node {node} is leaving", as_json)
    if wait and not dry_run:
        await follow(client, going_out, node, timeout_s, as_json)


@cluster.command("recover-unsafe")
@click.option("--data", metavar="DIR", required=True, help="The data directory of a stopped node.")
@click.option(
    "--accept-data-loss",
    is_flag=True,
    help="Perform the recovery. Without this option, only report the plan and what may be lost.",
)
@click.option(
    "--replace-lost-ranges",
    is_flag=True,
    help="Replace ranges that have no replica on this node with empty ones. Otherwise they stay without a leader.",
)
@json_option
def recover_unsafe(data: str, accept_data_loss: bool, replace_lost_ranges: bool, as_json: bool) -> None:
    """LOSES DATA. Make a stopped node the only member after a majority of the nodes is permanently lost.

    Writes that the other nodes acknowledged without this node are lost. If several nodes survive, recover only the
    one with the most up-to-date log. The other nodes must never start again with their old data directories.
    """
    # Imported here, so that the other commands start faster.
    from broker.cli.offline.recover_command import recover

    recover(data, as_json=as_json, accept_data_loss=accept_data_loss, replace_lost=replace_lost_ranges)


async def _change(client: Client, request: Request, said: str, as_json: bool) -> None:
    response: Response = await client.ask_controller(ApiKey.SEALOG_CLUSTER, request)
    if as_json:
        print_json({"changed": response.changed, "plan": response.plan})
        return
    click.echo(said if response.changed else "nothing was changed")
    for line in response.plan:
        click.echo(f"  {line}")
