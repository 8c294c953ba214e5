# The public API: resources, tables and the progress subresource.
# A rule's id never changes. `doc` is the page and section that state it, `seen` the boundaries at which it can be
# observed from outside (see docs/conformance-reports.md), `clock: true` says that it depends on the passing of time.

- id: VW-PRG-01
  doc: views#the-progress-subresource
  seen: [api]
  text: >-
    GET .../modelartifacts/<name>/progress answers ModelArtifactProgress computed on request and stores nothing:
    digest, size, ready, downloading, failed, downloadingPercent, downloadingBytes, live, failureReasons, timestamp.
    The percentage is the downloading nodes' mean, rounded down, and absent while none downloads; failureReasons is
    sorted by reason. It cannot be written, and a missing artifact gets 404.

- id: VW-PRG-02
  doc: views#the-progress-subresource
  seen: [api]
  text: >-
    Live bytes come from the downloading nodes' plugins within 2 s each, at most 64 nodes; a node that does not
    answer contributes its stored bytes and is not counted in live; the whole answer comes within 13 s. A live
    reading only raises a node's bytes.

- id: VW-PRG-03
  doc: views#the-progress-subresource
  seen: [api]
  text: >-
    It names no node; nothing to count answers zeros and a reason.

- id: VW-AUT-01
  doc: views#authorization
  seen: [api]
  text: >-
    progress needs get on modelartifacts/progress in the artifact's namespace; get modelartifacts alone does not
    grant it.

- id: VW-RES-01
  doc: views#resources
  seen: [api]
  text: >-
    worker.gpustack.ai/v1 serves modelartifacts (create, get, list, watch, update, patch, delete), nodemodelstores
    (get, list, watch, delete), modelstores, modelstorebindings and modelprefetches; ModelArtifact has no writable
    status there and updating it preserves the stored status.
  adds: >-
    A request for metadata alone is answered as for any Kubernetes resource. Each item of a list has its apiVersion.
    Discovery has the short names, and no deletecollection for modelartifacts and nodemodelstores.

- id: VW-RES-02
  doc: views#table-columns
  seen: [api]
  text: >-
    kubectl tables: modelartifacts print Name, Source, Revision (12 characters), Size, Ready, Downloading, Resolved;
    nodemodelstores print Name, Ready, Used, Models, Downloading; Age with -o wide. modelprefetches print Name,
    Artifact, Binding, Ready, Desired, and then Pinned, as their CRD does, or Available.
  adds: >-
    Counts are numbers, not text, and a count of zero is shown.
