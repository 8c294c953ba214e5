# Node-to-node sync: what a peer serves, to whom, and how a cold node pulls.
# A rule's id never changes. `doc` is the page and section that state it, `seen` the boundaries at which it can be
# observed from outside (see docs/conformance-reports.md), `clock: true` says that it depends on the passing of time.

- id: PS-SRV-01
  doc: peer-sync#what-a-peer-serves
  seen: [http]
  text: >-
    GET /peer/v1/trees/{hex} answers a published tree's manifest; GET /peer/v1/trees/{hex}/files/{path} answers one
    file by byte range; at most maxServingStreams file answers run at once. Further ones wait, and listings do not.
    The manifest is JSON with the tree's digest and its entries, each with path, size and digest. A range gets 206
    with Content-Range, one beyond the end 416, and a request without a range the whole file.
  adds: >-
    A Range header that is malformed or has several ranges gets the whole file. A malformed digest is answered 400
    and anything unknown 404, each with a JSON error.

- id: PS-SRV-03
  doc: peer-sync#what-a-peer-serves
  seen: [http]
  text: >-
    No path leaves the tree: dot-dot, absolute and encoded escapes reach no file; only published trees are served.
  adds: >-
    An escape is answered 400 or 404 with a JSON error. A symbolic link in a tree is not followed.

- id: PS-SRV-02
  doc: peer-sync#who-may-ask
  seen: [http]
  text: >-
    A request needs a projected token of the plugin's ServiceAccount with audience gpustack-model-peer, checked by
    TokenReview, or gets 401; positives are cached until the earlier of a short lifetime (at most two minutes) and
    the token's expiry, refusals never. A plugin sends its current token, also after kubelet has renewed it.
  adds: >-
    The token is checked for unknown paths too.

- id: PS-CLI-01
  doc: peer-sync#how-a-cold-node-pulls
  seen: [http, hub]
  text: >-
    A cold node prefers ready peers holding the digest; a forged or truncated listing is refused and the next
    candidate takes over; once one node is ready, the hub delivers no further copy for any number of nodes. A
    resolved artifact is delivered from a peer while the hub is unreachable, but not while the hub refuses its
    credential. Peers are reached without the hub's proxy. A peer's wrong bytes are never mounted.
  adds: >-
    Nodes that start together also cost the hub one copy. A peer that failed is asked once, and then skipped for a
    minute.

- id: PS-CLI-02
  doc: peer-sync#how-a-cold-node-pulls
  seen: [http, hub]
  text: >-
    A peer that dies mid-file is resumed from the last checkpoint or later, by another peer or by the hub, which
    re-sends only the bytes after it. Checkpoints are at most 64 MiB apart.
  adds: >-
    If the peer's bytes prove to be wrong, the file starts over within the same attempt.

- id: PS-CLI-03
  doc: peer-sync#what-the-status-and-metrics-say
  seen: [api, http]
  text: >-
    source names the majority kind, Hub or Peer, and download_bytes_total splits hub from peer.
  adds: >-
    A peer's bytes are kept, and count, even if it dies before the first 64 MiB of a file.

- id: PS-OFF-01
  doc: peer-sync#the-switch-and-the-port
  seen: [http, hub]
  text: >-
    Port 0 switches it off; model-store-peer-sync=false keeps the listener and pulls from the hub only. The plugin
    reads that Setting as spec.peerSyncEnabled, and takes an absent field for true.
  adds: >-
    With port 0 the plugin's account may not list Pods.
