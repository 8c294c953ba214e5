"""The command-line flags of peer sync.

They are validated when the plugin starts, and do not change while it runs. The Setting that turns
downloads from peers on and off is separate: it arrives in the node's NodeModelStore.
"""

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from gpustack_delivery.decisions.addresses import object_name_problem
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.httpd import wildcard_address

AUTHENTICATIONS: Final = ("token", "none")
TOKEN_FILE: Final = Path("/var/run/secrets/gpustack-model-peer/token")
_SIMULATED_PROGRESS_SECONDS: Final = 120.0


@dataclass(frozen=True, slots=True)
class PeerOptions:
    """The `--peer-sync-*` flags; validated on construction.

    Args:
        port: the port on which trees are served. 0 turns off both serving and downloading.
        authentication: `token`, or `none` for a network that only plugins can reach.
        service_account: the ServiceAccount in the operator namespace whose tokens are accepted.
        max_serving_streams: the limit of concurrent file responses; further requests wait.
        streams_per_source: the limit of concurrent requests to one peer.
        token_file: the projected token that this plugin sends to peers, read for every request.
        host: the address that trees are served on.
        progress_seconds: the timeout of a request for a peer's progress, in real time. It includes
            a long poll's wait for new bytes, and has no flag.

    Raises:
        ConfigurationError: a value cannot be used; the message names its flag.
    """

    port: int = 0
    authentication: str = "token"
    service_account: str = ""
    max_serving_streams: int = 8
    streams_per_source: int = 4
    token_file: Path = TOKEN_FILE
    host: str = field(default_factory=wildcard_address)
    progress_seconds: float = 5.0

    def __post_init__(self) -> None:
        if self.authentication not in AUTHENTICATIONS:
            raise ConfigurationError(
                f"--peer-sync-auth must be token or none: {self.authentication!r}"
            )
        for flag, value, least, most in (
            ("--peer-sync-port", self.port, 0, 65535),
            ("--peer-sync-max-serving-streams", self.max_serving_streams, 1, 1024),
            ("--peer-sync-streams-per-source", self.streams_per_source, 1, 64),
        ):
            if not least <= value <= most:
                raise ConfigurationError(f"{flag} must be from {least} to {most}: {value}")
        problem = object_name_problem(self.service_account)
        if self.service_account and problem:
            raise ConfigurationError(
                f"--peer-sync-service-account {problem}: {self.service_account!r}"
            )
        if not self.token_file.is_absolute():
            raise ConfigurationError(
                f"--peer-sync-token-file must be an absolute path: {str(self.token_file)!r}"
            )
        if self.port and self.authentication == "token" and not self.service_account:
            raise ConfigurationError(
                "--peer-sync-service-account is required with --peer-sync-auth=token: "
                "the name of the plugins' ServiceAccount"
            )

    def in_simulated_time(self) -> PeerOptions:
        """Return these options for plugins whose clock a test advances.

        A peer ends a long poll by that clock, which can stand still for many seconds on a busy
        machine. The request must not time out meanwhile.
        """
        return replace(self, progress_seconds=_SIMULATED_PROGRESS_SECONDS)


OFF: Final = PeerOptions()
"""The options of a plugin that neither serves peers nor downloads from them."""
