"""What a listener needs to secure its connections."""

from __future__ import annotations

from typing import NamedTuple

from broker.config.listeners import Listener
from broker.security.authenticator import Authenticator
from broker.security.caller import Caller, is_valid_user_name
from broker.security.tls import PrincipalMapper, TlsContext


class ListenerSecurity(NamedTuple):
    listener: Listener
    tls: TlsContext | None
    mapper: PrincipalMapper
    authenticator: Authenticator

    def certified(self, origin: Caller, certificate_der: bytes) -> Caller | None:
        """The caller that a verified client certificate stands for, or None if it maps to no user. Audits either."""
        audit = self.authenticator.access.audit
        try:
            subject = self.mapper.subject_of(certificate_der)
        except ValueError:
            audit.login_failed(origin, "TLS", "the client certificate's subject cannot be read")
            return None
        user = self.mapper.user_of_subject(subject)
        if user is None or not is_valid_user_name(user):
            audit.login_failed(origin, "TLS", f"no principal mapping rule gives a user name for {subject!r}")
            return None
        caller = origin._replace(principal=f"User:{user}")
        audit.login(caller, "TLS")
        return caller
