"""The broker's key set and the client's token, both fetched from an identity provider over HTTPS."""

import base64
import json
import ssl
import threading
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qs

import pytest

from broker.config.security_config import OAuthConfig
from broker.security.certificates import CertificateAuthority
from broker.security.mechanisms import LoginUnavailable, parse_bearer
from broker.security.oauth import TokenVerifier
from tests.support.certificates import write_certificate
from tests.support.secure import AUDIENCE, ISSUER, IdentityProvider
from wire.client import AuthenticationError, ClientSecurity, sasl
from wire.client.oauth import fetch_token

SECRET = "s3cret: with/signs"


class Handler(BaseHTTPRequestHandler):
    """`/keys` and `/token` work. Any other path is STATUS/BODY, and a redirect leads to `/keys`."""

    def do_GET(self):
        self.server.paths.append(self.path)
        if self.path == "/keys":
            self.reply(200, self.server.provider.jwks.read_text())
        else:
            _, status, body = self.path.split("/")
            self.reply(int(status), body)

    def do_POST(self):
        form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        # RFC 6749, section 2.3.1: the id and the secret are form-encoded before Base64.
        expected = "Basic " + base64.b64encode(b"billing:s3cret%3A+with%2Fsigns").decode()
        if self.path != "/token":
            self.do_GET()
        elif self.headers["Authorization"] != expected:
            self.reply(401, '{"error": "invalid_client"}')
        elif form != {"grant_type": ["client_credentials"], "scope": ["events"]}:
            self.reply(400, '{"error": "invalid_request"}')
        else:
            self.reply(200, json.dumps({"access_token": self.server.provider.token("billing")}))

    def reply(self, status, body):
        self.send_response(status)
        self.send_header("Location", "/keys")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        """Keep the test output clean."""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    directory = tmp_path_factory.mktemp("provider")
    files = write_certificate(directory, "provider", CertificateAuthority.create(), hosts=["127.0.0.1"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert_file, files.key_file)
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.provider, server.ca_file, server.paths = IdentityProvider(directory), files.ca_file, []
        server.url = f"https://127.0.0.1:{server.server_port}"
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture(autouse=True)
def _no_proxy(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")


def verifier_of(url, ca_file):
    return TokenVerifier(OAuthConfig(jwks_url=url, issuer=ISSUER, audience=AUDIENCE, ca_file=ca_file))


def client_of(server, path="/token"):
    return ClientSecurity.from_properties(
        {
            "security.protocol": "SASL_SSL",
            "sasl.mechanism": "OAUTHBEARER",
            "sasl.oauthbearer.token.endpoint.url": server.url + path,
            "sasl.oauthbearer.client.credentials.client.id": "billing",
            "sasl.oauthbearer.client.credentials.client.secret": SECRET,
            "sasl.oauthbearer.scope": "events",
            "ssl.ca.location": server.ca_file,
        }
    )


def test_a_token_from_the_client_credentials_grant_passes_the_keys_from_https(server):
    verifier, users = verifier_of(f"{server.url}/keys", server.ca_file), []

    def broker(message):
        users.append(verifier.verify(parse_bearer(message)[0]).user)
        return b""

    server.paths.clear()
    for _ in range(2):
        sasl.authenticate(client_of(server), broker)
    assert users == ["billing", "billing"]
    assert server.paths == ["/keys"], "the key set is fetched once"


@pytest.mark.parametrize(
    "flaw", ["untrusted", "wrong host", "/302/", "/500/", "/200/text", "/200/[]", "/200/{}"]
)
def test_no_key_is_taken_from_a_flawed_provider(server, flaw, caplog):
    url = server.url + (flaw if flaw.startswith("/") else "/keys")
    if flaw == "wrong host":
        url = url.replace("127.0.0.1", "localhost")
    with pytest.raises(LoginUnavailable):
        verifier_of(url, "" if flaw == "untrusted" else server.ca_file).verify(server.provider.token("alice"))
    assert "cannot fetch the OAuth key set" in caplog.text
    assert flaw.startswith("/") or "CERTIFICATE_VERIFY_FAILED" in caplog.text


@pytest.mark.parametrize(
    "url", ["{}/500/?key=hunter2", "{}/keys?key=hunter2 x", "https://me:hunter2@127.0.0.1/"]
)
def test_a_failed_fetch_does_not_log_the_credentials_in_the_url(server, url, caplog):
    with pytest.raises(LoginUnavailable):
        verifier_of(url.format(server.url), server.ca_file).verify(server.provider.token("alice"))
    assert "127.0.0.1" in caplog.text
    assert "hunter2" not in caplog.text


@pytest.mark.parametrize(
    ("path", "changes", "error", "text"),
    [
        ("/token", {"oauth_client_secret": SECRET + "!"}, AuthenticationError, "401"),
        ("/token", {"ca_file": ""}, AuthenticationError, "certificate"),
        ("/302/", {}, AuthenticationError, "302"),
        ("/200/text", {}, AuthenticationError, "did not return an access token"),
        ('/200/{"access_token":null}', {}, AuthenticationError, "did not return an access token"),
        ("/429/", {}, OSError, "429"),
        ("/503/", {}, OSError, "503"),
    ],
)
def test_a_failed_grant_is_retriable_only_if_the_provider_is_overloaded(server, path, changes, error, text):
    with pytest.raises(error, match=text) as raised:
        fetch_token(replace(client_of(server, path), **changes))
    assert "s3cret" not in str(raised.value)
