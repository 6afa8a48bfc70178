"""SaslHandshake (key 17) and SaslAuthenticate (key 36). The state is in `broker.security.login`."""

from __future__ import annotations

from broker.api.context import NodeContext
from broker.net.call import Call
from broker.security.login import SaslReply
from wire.errors import ErrorCode, KafkaError
from wire.request_types import SaslAuthenticateRequest, SaslHandshakeRequest


def handshake(node: NodeContext, call: Call, request: SaslHandshakeRequest) -> None:
    if call.login is None:
        call.answer(error_code=ErrorCode.illegal_sasl_state)
        return
    code = ErrorCode.none
    try:
        call.login.handshake(request.mechanism, call.version)
    except KafkaError as refused:
        code = refused.code
    call.answer(error_code=code, mechanisms=call.login.mechanisms)


def authenticate(node: NodeContext, call: Call, request: SaslAuthenticateRequest) -> None:
    if call.login is None:
        call.answer(error_code=ErrorCode.illegal_sasl_state, error_message="this listener does not use SASL")
        return

    def answer(reply: SaslReply | KafkaError) -> None:
        if isinstance(reply, KafkaError):
            call.answer(error_code=reply.code, error_message=reply.message)
        else:
            call.answer(auth_bytes=reply.message, session_lifetime=reply.session_lifetime_ms)

    def answer_bare(reply: SaslReply | KafkaError) -> None:
        if isinstance(reply, KafkaError):
            call.answer_nothing()  # A bare message cannot carry an error. The login closes the connection.
        else:
            call.answer_raw([len(reply.message).to_bytes(4, "big") + reply.message])

    respond = answer if call.login.bare_messages is None else answer_bare
    # The connection's next request must not be looked at before the outcome is known.
    call.hold()
    call.login.authenticate(request.auth_bytes, lambda reply: call.release(lambda: respond(reply)))
