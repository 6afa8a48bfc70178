"""What all commands share: `--json`, confirmation, exit codes and shell completion."""

import json
import signal

import click
import pytest
from click.testing import CliRunner

from broker.cli.main import main
from tests.support.broker_process import BrokerProcess, free_port


def leaves(group=main, path=()):
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from leaves(command, (*path, name))
        else:
            yield " ".join((*path, name)), {option for one in command.params for option in one.opts}


OPTIONS = dict(leaves())


def run(line, stdin=None):
    return CliRunner().invoke(main, line.split(), input=stdin, catch_exceptions=False)


@pytest.mark.parametrize("name", sorted(OPTIONS.keys() - {"serve"}))
def test_every_command_takes_json_and_destructive_ones_ask_first(name):
    assert "--json" in OPTIONS[name]
    if name.split()[-1] in ("delete", "remove", "abort", "commit", "seek", "skip", "delete-records"):
        assert "--yes" in OPTIONS[name]


def test_json_output_is_one_document(tmp_path):
    (tmp_path / "c.toml").write_text('[security]\nauthorization = true\nsuper_users = ["User:ANONYMOUS"]\n')
    rule = "--principal a --topic t --producer"
    with BrokerProcess(tmp_path / "data", args=["--config", str(tmp_path / "c.toml")]) as broker:
        for line, expected in (
            ("topic create t -p 2", "created"),
            ("split t --at 1", "ranges"),
            ("merge t --range 0-1", "ranges"),
            ("seal t", "changed"),
            ("layout t", "segments"),
            ("multi-producer describe s", "undecided"),
            ("multi-producer abort s 0 a -y", "repeated"),
            (f"acl add {rule}", "User:a"),
            ("acl list", "User:a"),
            (f"acl remove {rule} -y", "User:a"),
            ("quota set --user a --producer-byte-rate 9", "updated"),
            ("quota list", "producer_byte_rate"),
            ("quota delete --user a -y", "updated"),
            ("user set a --password-stdin", "updated"),
            ("user list", "SCRAM-SHA-256"),
            ("user delete a -y", "deleted"),
        ):
            result = run(f"{line} --json -b {broker.address}", "password\n")
            assert result.exit_code == 0, result.output
            assert expected in str(json.loads(result.stdout)), line
        broker.sigterm()
    for line in (f"check {tmp_path}/data", f"init {tmp_path}/new", "user hash a --password-stdin"):
        assert json.loads(run(f"{line} --json", "password\n").stdout), line


def test_abort_of_a_committed_batch_without_members_does_not_claim_to_discard_it(tmp_path):
    with BrokerProcess(tmp_path / "data") as broker:
        assert "committed" in run(f"multi-producer commit s 3 a -y -b {broker.address}").output
        output = run(f"multi-producer abort s 3 a -y -b {broker.address}").output
    assert output.startswith("nothing was changed")


@pytest.mark.parametrize("line", ["layout t", "acl list", "cluster drain 1", "multi-producer describe s"])
def test_an_unreachable_broker_is_exit_code_3(line):
    assert run(f"{line} -b 127.0.0.1:{free_port()}").exit_code == 3


def test_ctrl_c_ends_a_prompt(monkeypatch):
    def prompt(*_, **__):
        signal.raise_signal(signal.SIGINT)
        pytest.fail("the prompt goes on waiting")

    monkeypatch.setattr(click, "confirm", prompt)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        assert "Aborted" in run("group delete g").output
    finally:
        signal.signal(signal.SIGINT, before)


def test_the_shell_completes_subcommands():
    words = {"_SEALOG_COMPLETE": "bash_complete", "COMP_WORDS": "sealog txn w", "COMP_CWORD": "2"}
    assert CliRunner().invoke(main, prog_name="sealog", env=words).output == "plain,why\n"
