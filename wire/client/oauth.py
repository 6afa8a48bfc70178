"""Gets the token for SASL OAUTHBEARER: from a file, or by the OAuth client credentials grant (KIP-768)."""

from __future__ import annotations

import base64
import json
import ssl
from http import HTTPStatus
from http.client import HTTPException
from typing import Final
from urllib.error import HTTPError, URLError
from urllib.parse import quote_plus, urlencode
from urllib.request import HTTPRedirectHandler, HTTPSHandler, Request, build_opener

from wire.client.settings import AuthenticationError, ClientSecurity

TOKEN_TIMEOUT_S: Final = 30
MAX_TOKEN_BYTES: Final = 1 << 20


class NoRedirects(HTTPRedirectHandler):
    """Turns a redirect into an error, because it could lead from HTTPS to plain HTTP."""

    def redirect_request(self, *_: object, **__: object) -> None:
        return None


def fetch_token(security: ClientSecurity) -> str:
    """Return an access token from `security.token_url`.

    The token endpoint's certificate may come from one of the system's authorities or from the one that the client
    trusts for brokers.

    Raises:
        AuthenticationError: The endpoint is not trusted, refused the client, or returned no token.
        OSError: The endpoint is unreachable or overloaded. Retrying may help.
    """
    url = security.token_url
    request = Request(url)
    if request.type != "file":
        form = {"grant_type": "client_credentials"}
        if security.oauth_scope:
            form["scope"] = security.oauth_scope
        request.data = urlencode(form).encode()
        client = f"{quote_plus(security.oauth_client_id)}:{quote_plus(security.oauth_client_secret)}"
        request.add_unredirected_header(
            "Authorization", "Basic " + base64.b64encode(client.encode()).decode()
        )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if request.type == "https":
        context = _tls_context(security)
    try:
        with build_opener(HTTPSHandler(context=context), NoRedirects).open(
            request, timeout=TOKEN_TIMEOUT_S
        ) as response:
            body = response.read(MAX_TOKEN_BYTES)
        token = body.decode().strip() if request.type == "file" else json.loads(body)["access_token"]
    except HTTPError as error:
        error.close()
        if error.code >= HTTPStatus.INTERNAL_SERVER_ERROR or error.code == HTTPStatus.TOO_MANY_REQUESTS:
            raise OSError(f"{url} cannot issue a token now: {error}") from error
        raise AuthenticationError(f"{url} refused to issue a token: {error}") from error
    except URLError as error:
        if isinstance(error.reason, ssl.SSLCertVerificationError):
            raise AuthenticationError(
                f"the certificate of {url} is not valid: {error.reason.verify_message}"
            ) from error
        raise OSError(f"cannot get a token from {url}: {error.reason}") from error
    except HTTPException as error:
        raise OSError(f"{url} sent a broken response: {type(error).__name__}") from error
    except (KeyError, TypeError, ValueError):
        token = None
    if not isinstance(token, str) or not token:
        raise AuthenticationError(f"{url} did not return an access token")
    return token


def _tls_context(security: ClientSecurity) -> ssl.SSLContext:
    context = ssl.create_default_context()
    if security.ca_file or security.ca_pem:
        try:
            context.load_verify_locations(security.ca_file or None, cadata=security.ca_pem or None)
        except (OSError, ValueError) as error:
            raise AuthenticationError(
                f"cannot load {security.ca_file or 'the PEM authority'}: {error}"
            ) from error
    return context
