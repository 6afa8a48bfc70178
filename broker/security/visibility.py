"""Which names a caller may see in a report about the whole node or cluster."""

from __future__ import annotations

from typing import Final, NamedTuple

from broker.security.authorizer import Authorizer
from broker.security.caller import ANONYMOUS, Caller
from wire.acls import CLUSTER_NAME, Operation, ResourceType


class Visibility(NamedTuple):
    """A caller may see the name of a resource on which it has Describe. Hiding a name is not an audited denial."""

    authorizer: Authorizer
    caller: Caller

    @property
    def is_restricted(self) -> bool:
        """False if the caller sees every name, whatever the ACLs say."""
        return self.authorizer.restricts(self.caller)

    def cluster(self) -> bool:
        return self.authorizer.allows(self.caller, Operation.DESCRIBE, ResourceType.CLUSTER, CLUSTER_NAME)

    def topic(self, name: str) -> bool:
        return self.authorizer.allows(self.caller, Operation.DESCRIBE, ResourceType.TOPIC, name)

    def group(self, name: str) -> bool:
        return self.authorizer.allows(self.caller, Operation.DESCRIBE, ResourceType.GROUP, name)

    def transactional_id(self, name: str) -> bool:
        return self.authorizer.allows(self.caller, Operation.DESCRIBE, ResourceType.TRANSACTIONAL_ID, name)


UNRESTRICTED: Final = Visibility(Authorizer(enabled=False), Caller(ANONYMOUS, ""))
