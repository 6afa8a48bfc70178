import pytest

from tests.support.secure import IdentityProvider
from tests.system.security.secure_broker import SecureBroker


@pytest.fixture(scope="package")
def provider(tmp_path_factory):
    return IdentityProvider(tmp_path_factory.mktemp("provider"))


@pytest.fixture(scope="package")
def broker(tmp_path_factory, provider):
    """Sessions last 2 s, so that every client that runs for a while has to authenticate again."""
    directory = tmp_path_factory.mktemp("secure")
    with SecureBroker(directory, security="max_session_ms = 2000", tables=provider.toml) as broker:
        yield broker
        broker.sigterm()
        assert "Traceback" not in broker.log.read_text()
