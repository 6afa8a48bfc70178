"""ACL semantics, by examples and against a model that simply looks at every ACL."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.security.authorizer import Authorizer
from broker.security.caller import Caller, normalize_host
from tests.support.secure import acl
from wire.acls import Operation, Permission, ResourceType

ALICE = Caller("User:alice", "10.0.0.7")
TOPIC = ResourceType.TOPIC


def authorizer_with(*acls):
    authorizer = Authorizer(enabled=True, super_users=["User:admin"])
    for one in acls:
        authorizer.add(one)
    return authorizer


@pytest.mark.parametrize(
    ("rules", "operation", "allowed"),
    [
        ([], "read", False),
        (["read topic orders"], "read", True),
        (["read topic orders"], "write", False),
        (["read group orders"], "read", False),
        (["read topic order"], "read", False),
        (["read topic ord..."], "read", True),
        (["read topic *"], "read", True),
        (["read topic *..."], "read", False),
        (["all topic orders"], "delete", True),
        (["write topic orders"], "describe", True),
        (["write topic orders"], "describe_configs", False),
        (["alter_configs topic orders"], "describe_configs", True),
        (["read topic orders", "deny read topic o..."], "read", False),
        (["read topic orders", "deny all topic *"], "describe", False),
        (["read topic orders", "deny read topic orders"], "describe", True),
    ],
)
def test_decisions(rules, operation, allowed):
    authorizer = authorizer_with(*(acl("alice", rule) for rule in rules))
    assert authorizer.allows(ALICE, Operation[operation.upper()], TOPIC, "orders") is allowed


def test_a_super_user_cannot_be_denied():
    authorizer = authorizer_with(acl("*", "deny all topic *"))
    assert authorizer.allows(Caller("User:admin", "::1"), Operation.READ, TOPIC, "orders")


@pytest.mark.parametrize(("written", "seen"), [("0:0:0:0:0:0:0:1", "::1"), ("10.0.0.7", "::ffff:10.0.0.7")])
def test_a_denial_matches_any_spelling_of_the_address(written, seen):
    authorizer = authorizer_with(acl("*", "read topic *"), acl("*", "deny read topic *", host=written))
    assert not authorizer.allows(ALICE._replace(host=normalize_host(seen)), Operation.READ, TOPIC, "orders")
    assert authorizer.allows(ALICE._replace(host="10.0.0.8"), Operation.READ, TOPIC, "orders")


@pytest.mark.parametrize(
    ("rules", "allowed"),
    [
        (["read topic a"], False),
        (["write topic a"], True),
        (["write topic a", "deny write topic a..."], False),
        (["write topic a...", "deny write topic a"], True),
        (["write topic *", "deny write topic *"], False),
    ],
)
def test_writing_to_any_topic(rules, allowed):
    authorizer = authorizer_with(*(acl("alice", rule) for rule in rules))
    assert authorizer.allows_any(ALICE, Operation.WRITE, TOPIC) is allowed


ACLS = st.builds(
    lambda user, deny, name, host: acl(user, f"{deny}read topic {name}", host=host),
    st.sampled_from(["alice", "bob", "*"]),
    st.sampled_from(["", "", "deny "]),
    st.sampled_from(["a", "ab", "a...", "ab...", "b...", "*"]),
    st.sampled_from(["*", ALICE.host, "10.0.0.8"]),
)


@given(st.lists(ACLS, max_size=12))
def test_index_and_cache_agree_with_the_model_as_acls_come_and_go(toggled):
    authorizer, in_force = authorizer_with(), set()
    for one in toggled:
        (authorizer.remove if one in in_force else authorizer.add)(one)
        in_force ^= {one}
        for name in ("a", "ab", "abc", "b"):
            found = {
                rule.permission
                for rule in in_force
                if rule.covers(name) and rule.principal != "User:bob" and rule.host != "10.0.0.8"
            }
            assert authorizer.allows(ALICE, Operation.READ, TOPIC, name) is (found == {Permission.ALLOW})
