"""A broker process that runs on what `sealog init --secure` wrote, with a few additions."""

import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from broker.security.certificates import CertificateAuthority
from tests.support.broker_process import ServerProcess, free_port
from tests.support.secure import acl, creations, sealog, upsertions
from tests.system.cluster.harness.brokers import STABLE_LEADERS
from wire.apis import APIS, ApiKey
from wire.client import ClientSecurity, Connection, read_properties

PASSWORD = "a-password"


class SecureBroker(ServerProcess):
    """`port` is an additional PLAINTEXT listener, whose anonymous clients have no permissions.

    Args:
        directory: Initialized here unless it has been already, so that the nodes of a cluster can share it.
        security: Lines to add to the table `[security]`.
        tables: TOML to append to the file.
    """

    start_timeout_s = 60.0

    def __init__(
        self,
        directory: Path,
        name: str = "node",
        *,
        security: str = "",
        tables: str = "",
        args: Sequence[str] = (),
    ):
        super().__init__(directory / name)
        self.directory = directory
        self.secure_port = free_port()
        self.bootstrap = f"127.0.0.1:{self.secure_port}"
        if not (directory / "sealog.toml").exists():
            sealog("init", "--secure", directory, "--listen", self.bootstrap)
        self.ca_file = str(directory / "ca.crt")
        self.audit_log = directory / f"{name}-audit.log"
        self.admin = ClientSecurity.from_properties(read_properties(str(directory / "admin.properties")))
        lines = (directory / "sealog.toml").read_text().splitlines()
        text = "\n".join(
            line
            for line in lines
            if not line.startswith(("advertised_listener", "audit_log", "max_session_ms"))
        )
        text = text.replace("[security]", f'[security]\naudit_log = "{self.audit_log}"\n{security}')
        if "[security.oauth]" in tables:
            text = text.replace('"PLAIN"]', '"PLAIN", "OAUTHBEARER"]')
        config = directory / f"{name}.toml"
        config.write_text(
            f'{STABLE_LEADERS}{text}\n[listeners.open]\nlisten = "{self.address}"\nprotocol = "PLAINTEXT"\n{tables}'
        )
        self.args = ["--config", str(config), "--data", str(self.data), "--listen", self.bootstrap, *args]

    def command(self) -> Sequence[str]:
        return [sys.executable, "-m", "broker", "serve", *self.args]

    @property
    def authority(self) -> CertificateAuthority:
        return CertificateAuthority.load(
            *((self.directory / name).read_bytes() for name in ("ca.crt", "ca.key"))
        )

    def connect(self, security: ClientSecurity | None = None) -> Connection:
        return Connection("127.0.0.1", self.secure_port, security=security or self.admin)

    def call(self, key: ApiKey, /, **fields: Any) -> Any:
        """Send one request as the super user."""
        with self.connect() as connection:
            return connection.call(key, APIS[key].max_version, **fields)

    def cli(self, *arguments: object, **options: Any) -> str:
        """Run a `sealog` command as the super user."""
        settings = self.directory / "admin.properties"
        return sealog(
            *arguments, "--bootstrap-server", self.bootstrap, "--command-config", settings, **options
        )

    def add_user(self, name: str, *rules: str) -> ClientSecurity:
        """Create a user whose password is `PASSWORD`, with these ACLs."""
        results = self.call(
            ApiKey.ALTER_USER_SCRAM_CREDENTIALS, upsertions=upsertions(name, PASSWORD)
        ).results
        results += self.call(
            ApiKey.CREATE_ACLS, creations=creations(acl(name, rule) for rule in rules)
        ).results
        assert not any(one.error_code for one in results), results
        return replace(self.admin, username=name, password=PASSWORD)

    def create_topics(self, *names: str, partitions: int = 1) -> None:
        topics = [{"name": name, "num_partitions": partitions, "replication_factor": -1} for name in names]
        created = self.call(ApiKey.CREATE_TOPICS, topics=topics, timeout=60_000).topics
        assert not any(one.error_code for one in created), created

    def librdkafka(self, user: str | None = None, **more: object) -> dict[str, object]:
        """The generated settings; those of `user` instead of the super user's, if one is given."""
        login = {"sasl.username": user, "sasl.password": PASSWORD} if user else {}
        settings = read_properties(str(self.directory / "admin.properties")) | {
            "bootstrap.servers": self.bootstrap
        }
        return settings | login | {name.replace("_", "."): value for name, value in more.items()}

    def java_properties(self, user: str, mechanism: str = "SCRAM-SHA-512") -> Path:
        module = "plain.PlainLoginModule" if mechanism == "PLAIN" else "scram.ScramLoginModule"
        path = self.directory / f"{user}-{mechanism}.properties"
        path.write_text(
            (self.directory / "admin-java.properties").read_text() + f"sasl.mechanism={mechanism}\n"
            f"sasl.jaas.config=org.apache.kafka.common.security.{module} required "
            f'username="{user}" password="{PASSWORD}";\n'
        )
        return path
