"""Messages of the SEALOG_TENANTS API: what each principal holds on one node, and taking it away."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct, field

from wire.admin.private_answer import Answer

Principal = Annotated[str, Meta(pattern="^User:.", max_length=1_024)]


class _Request(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="op"):
    pass


class Describe(_Request, frozen=True, kw_only=True, tag="describe"):
    """Report every resource of one principal, or with None whatever any principal holds or was refused."""

    principal: Principal | None = None


class Evict(_Request, frozen=True, kw_only=True, tag="evict"):
    """End what a tenant's clients hold on this node. Nothing that they have committed is removed."""

    principal: Principal
    is_blocked: bool = False
    """The tenant's share of connections has been set to 0. The node waits until it has applied that."""


Request = Describe | Evict


class Usage(Struct, frozen=True, kw_only=True):
    """One principal's use of one `txn.ledger.Resource` on one node."""

    node: int
    principal: str
    resource: str
    held: int
    share: int | None
    """None if the principal is exempt."""
    limit: int | None
    """For all principals together. None if there are only shares."""
    refusals: int
    """Since the node started."""


class Response(Answer, frozen=True, kw_only=True):
    """The response to every SEALOG_TENANTS request."""

    usage: tuple[Usage, ...] = ()
    ended: dict[str, int] = field(default_factory=dict)
    """What an eviction has ended, by a singular noun such as "connection"."""
