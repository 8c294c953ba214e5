"""Assembles peer sync for one node: the server for other nodes, and the client for its attempts.

The plugin creates one `PeerSync`, unless the peer port is 0. Its server runs for as long as the
plugin does. Each attempt calls `join`, which registers its download with the server and returns the
object that chooses its sources. All attempts share one client and one directory of nodes.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from gpustack_delivery.download.cancellation import Cancellation
from gpustack_delivery.errors import ConfigurationError
from gpustack_delivery.peers.client import PeerClient
from gpustack_delivery.peers.closed_ports import ClosedPorts, PortProblems
from gpustack_delivery.peers.directory import Directory
from gpustack_delivery.peers.identity import Identity
from gpustack_delivery.peers.options import PeerOptions
from gpustack_delivery.peers.served_downloads import ServedDownloads
from gpustack_delivery.peers.server import PeerServer, ServingSlots
from gpustack_delivery.peers.steering import Steering
from gpustack_delivery.peers.tokens import TokenAuthenticator
from gpustack_delivery.ports import Clock, Kube
from gpustack_delivery.store.trees import Trees


class PeerSync:
    """Serves this node's trees to peers, and lets its attempts download from them. Thread-safe.

    Args:
        options: the flags, with a port other than 0.
        node_name: the name of this node.
        namespace: the operator namespace, in which the plugins run.
        key_file: where the server's key and certificate are kept.
        trees: the published trees to serve.
        suspect: is called with the digest of a tree from which a peer has read wrong bytes.
        changed: is called when `port_problems` has a new result.

    Attributes:
        fingerprint: that of the server's certificate, for the node's status.
    """

    def __init__(
        self,
        options: PeerOptions,
        *,
        node_name: str,
        namespace: str,
        key_file: Path,
        trees: Trees,
        kube: Kube,
        clock: Clock,
        suspect: Callable[[str], None] = lambda _: None,
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        self._clock = clock
        self._address = f"{options.host}:{options.port}"
        self._identity = Identity(key_file)
        self.fingerprint = self._identity.fingerprint
        self._ports = ClosedPorts(clock, changed)
        self._client = PeerClient(options, self._ports.suspect)
        self._directory = Directory(
            kube, self._client, clock, node_name, namespace, self._ports.note_current
        )
        self._downloads = ServedDownloads(clock)
        account = f"system:serviceaccount:{namespace}:{options.service_account}"
        if options.authentication == "none":
            authenticate = None
        else:
            authenticate = TokenAuthenticator(kube, clock, account).admits
        self._server = PeerServer(
            (options.host, options.port),
            tls=self._identity.context,
            trees=trees,
            downloads=self._downloads,
            roster=self._directory.look_up_for_peer,
            slots=ServingSlots(clock, options.max_serving_streams),
            authenticate=authenticate,
            suspect=suspect,
        )

    def start(self) -> None:
        """Start the server, whatever the value of the Setting `model-store-peer-sync`.

        That Setting only decides whether this node's attempts call `join`. A missing token file is
        logged now, because the first download may be days away.

        Rule: PS-OFF-01.

        Raises:
            ConfigurationError: the address is in use, or does not belong to this host.
        """
        self._client.credential()
        self._identity.save()
        try:
            self._server.start()
        except OSError as error:
            raise ConfigurationError(
                f"cannot listen on {self._address}: {error.strerror}"
            ) from error
        self._ports.start()

    def stop(self) -> None:
        """Stop the server, and close the connections to other nodes. Idempotent."""
        self._server.stop()
        self._ports.stop()
        self._client.close()

    def port_problems(self) -> PortProblems:
        """Return some peers that this node has needed, and cannot reach or cannot verify."""
        return self._ports.problems

    @contextmanager
    def join(self, digest: str, cancellation: Cancellation) -> Iterator[Steering]:
        """Register an attempt's download, and yield the object that chooses its sources.

        Other nodes may follow this one from now on, even before it has listed the files.
        """
        stop = Cancellation()
        with self._downloads.open(digest) as served, cancellation.attached(stop.cancel):
            yield Steering(
                digest,
                served,
                stop,
                directory=self._directory,
                client=self._client,
                clock=self._clock,
            )
