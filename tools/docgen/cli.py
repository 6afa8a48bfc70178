"""Generates docs/reference/cli.md from the help texts of the `sealog` command."""

from __future__ import annotations

from collections.abc import Iterator

import click

from broker.cli.main import main

HELP_WIDTH = 100

_INTRODUCTION = """\
<!-- Generated from broker/cli/ by `python -m tools.docgen`. Do not edit. -->

# Command line

This page is the output of `--help` for every command. In a checkout, `./run COMMAND` runs `sealog COMMAND`.
"""


def cli_page() -> str:
    """Return the page as Markdown."""
    root = click.Context(main, info_name="sealog", terminal_width=HELP_WIDTH, **main.context_settings)
    return "\n".join([_INTRODUCTION, *_sections(root, depth=0)])


def _sections(context: click.Context, depth: int) -> Iterator[str]:
    if depth:
        yield f"{'#' * (depth + 1)} {context.command_path}\n"
    yield f"```text\n{context.get_help()}\n```\n"
    group = context.command
    if isinstance(group, click.Group):
        for name in group.list_commands(context):
            child = click.Context(group.get_command(context, name), parent=context, info_name=name)
            yield from _sections(child, depth + 1)
