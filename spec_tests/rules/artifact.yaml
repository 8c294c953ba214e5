# What a ModelArtifact is, how it resolves, and what keeps it resolved.
# A rule's id never changes. `doc` is the page and section that state it, `seen` the boundaries at which it can be
# observed from outside (see docs/conformance-reports.md), `clock: true` says that it depends on the passing of time.

- id: AR-RES-01
  doc: artifact#the-resource
  seen: [api]
  text: >-
    ModelArtifact is namespaced, short name mart, category gpustack; spec.source has exactly one member of
    huggingFace, modelScope, persistentVolumeClaim, image.

- id: AR-RES-02
  doc: artifact#the-resource
  seen: [api]
  text: >-
    The whole spec is immutable after creation; an unchanged spec is not judged again, so labels and finalizers
    can always be written; the refusal begins: a ModelArtifact is an identity.

- id: AR-RES-03
  doc: artifact#the-resource
  seen: [api]
  text: >-
    revision defaults to main on Hugging Face and master on ModelScope, on create and update.

- id: AR-RES-04
  doc: artifact#the-resource
  seen: [api]
  text: >-
    Repository and revision syntax are checked at admission: a repository is one or two parts of 1 to 96 letters,
    digits, _, - and ., without -- or .. and without - or . at either end; a revision has at most 255 characters and
    no whitespace or control character. The Secret and the claim are not read there. A claim's path is relative and
    has no .. element.
  adds: >-
    A character of several bytes counts as one towards the length of a revision.

- id: AR-RES-05
  doc: artifact#the-resource
  seen: [api]
  text: >-
    allowPatterns and ignorePatterns follow fnmatch.fnmatchcase: case-sensitive, * and ? cross /, a trailing /
    means everything below, an empty allow list keeps every file, ignore wins; admission takes at most 32 of 1 to
    256 characters without control characters, for hub sources only; a filter that keeps nothing is
    Resolved=False EmptyManifest.
  adds: >-
    A character of several bytes counts as one towards the length of a pattern.

- id: AR-RES-06
  doc: artifact#the-resource
  seen: [api]
  text: >-
    expectedDigest is sha256: and 64 lowercase hex, hub sources only.

- id: AR-RES-07
  doc: artifact#the-resource
  seen: [api]
  text: >-
    status.nodes counts the nodes whose NodeModelStore lists the digest Ready, Downloading or Failed, and the
    downloading nodes' mean in steps of 5; only numbers cross namespaces. The mean is rounded down.

- id: AR-RES-08
  doc: artifact#the-resource
  seen: [api]
  text: >-
    The finalizer worker.gpustack.ai/model-artifact-protection holds a referenced artifact in Terminating until no
    ModelDeployment or Instance in the namespace names it. A ModelPrefetch does not hold it.
  adds: >-
    A consumer holds it even before a watch has shown that consumer to the worker.

- id: AR-DIG-01
  doc: artifact#the-manifest-digest
  seen: [api, render]
  text: >-
    The digest is the SHA-256 of the canonical manifest: header line gpustack-manifest v1, then '<algorithm>:<hex>
    <size> <path>' per file sorted by the path's UTF-8 bytes, every line ending in LF; sha256 for LFS, gitsha1 for
    any other; ModelScope all sha256. status.resolved has it with fileCount, sizeBytes and digestSource Hub. Paths
    keep their Unicode form.

- id: AR-DIG-02
  doc: artifact#the-manifest-digest
  seen: [api]
  text: >-
    A path that is not valid UTF-8, not relative, holds a control character or an empty, . or .. segment fails the
    whole resolution as InvalidManifest; so do duplicates, malformed digests, an LFS size other than the file's and
    an entry that is neither file nor directory. A negative size is invalid too.
  adds: >-
    A JSON escape for half of a surrogate pair counts as invalid UTF-8, and is not read as U+FFFD.

- id: AR-DIG-03
  doc: artifact#the-manifest-digest
  seen: [api]
  text: >-
    Source, repository, commit and patterns are no part of the digest: the same files have the same digest
    wherever they live.

- id: AR-HF-01
  doc: artifact#resolution-and-revalidation
  seen: [hub, api]
  text: >-
    A Hugging Face revision is resolved once to a 40-character commit; every page of the recursive tree at that
    commit becomes the manifest; nothing follows the branch afterwards. Success is Resolved=True Resolved and
    Degraded=False Healthy. Every request for it, also of a later check, uses the proxy, no-proxy list and CA bundle
    of the Settings.
  adds: >-
    A relative link to the next page is followed.

- id: AR-HF-02
  doc: artifact#resolution-and-revalidation
  seen: [api]
  text: >-
    404 with X-Error-Code RevisionNotFound is RevisionNotFound; 401, 403, other 404, GatedRepo and a tree with
    masked LFS digests are AccessDenied; 5xx, 429, an answer that is not JSON and network errors are
    SourceUnavailable. A failed resolution is Resolved=False and Degraded=True; SourceUnavailable is retried after a
    minute. Any other error status is SourceUnavailable too.

- id: AR-HF-03
  doc: artifact#resolution-and-revalidation
  seen: [hub]
  text: >-
    A next-page link to another host or port is refused and the token never follows it.
  adds: >-
    The token follows no redirect to another host or port either.

- id: AR-MS-01
  doc: artifact#resolution-and-revalidation
  seen: [hub, api]
  text: >-
    A ModelScope branch or tag is resolved through its commits API and cross-checked against git's advertised refs
    (the peeled entry of an annotated tag), both with the artifact's token; a disagreement or any failure of git is
    SourceUnavailable; a full commit is taken as it is. Every request for it, also of a later check, uses the proxy,
    no-proxy list and CA bundle of the Settings.
  adds: >-
    The token follows no redirect to another host or port.

- id: AR-MS-02
  doc: artifact#resolution-and-revalidation
  seen: [hub, api]
  text: >-
    A ModelScope listing of 3000 or more entries is re-listed per directory; a directory with 3000 or more direct
    children is SourceUnavailable; a file without its sha256 is InvalidManifest.

- id: AR-MS-03
  doc: artifact#resolution-and-revalidation
  seen: [api]
  text: >-
    ModelScope codes: 10990101004 is RevisionNotFound; 10010205001, 10010200001 and any other 401, 403, 404 are
    AccessDenied; the rest is SourceUnavailable. An empty list of commits is RevisionNotFound.

- id: AR-REV-01
  doc: artifact#resolution-and-revalidation
  seen: [hub, api]
  clock: true
  text: >-
    Access is revalidated every model-artifact-revalidate-interval (24h) and whenever the Secret changes, with a
    HEAD of one file at the commit; a redirect to the file's content is not followed. Other requests, such as a
    listing to find the file, are allowed. A pass moves lastValidatedTime, and nothing else in status.resolved. A
    change of the artifact's labels or of another Secret causes no request. A new token that the hub rejects causes
    the Warning event InvalidToken.

- id: AR-REV-02
  doc: artifact#resolution-and-revalidation
  seen: [api]
  clock: true
  text: >-
    A refusal sets Degraded=True; the same refusal a minute later sets Resolved=False, and is asked about again
    within ten minutes; a later pass restores Resolved=True with commit and digest unchanged.

- id: AR-REV-03
  doc: artifact#resolution-and-revalidation
  seen: [api]
  clock: true
  text: >-
    SourceUnavailable sets only Degraded and is retried every minute: a hub outage never revokes pinned weights;
    an unreadable Secret is treated the same.

- id: AR-REV-04
  doc: artifact#resolution-and-revalidation
  seen: [api]
  text: >-
    A deleted Secret, or one whose token key is missing or blank, sets Resolved=False (SecretNotFound) and
    Degraded=True at once, without a request to the hub; with its token back the artifact resolves again. Whitespace
    around a token is ignored.
  adds: >-
    This also holds for an artifact in Terminating.

- id: AR-ANC-01
  doc: artifact#resolution-and-revalidation
  seen: [api]
  text: >-
    A resolved digest that differs from expectedDigest is Resolved=False DigestMismatch with both digests in the
    message.

- id: AR-ANC-02
  doc: artifact#resolution-and-revalidation
  seen: [api]
  clock: true
  text: >-
    With expectedDigest, two consecutive SourceUnavailable passes a minute apart make the anchor the resolution:
    Resolved=True, digestSource Expected, no revision, file count or size; a hub that answered, even with a refusal,
    is never anchored around, and is asked again within ten minutes. Such an artifact has no lastValidatedTime, and
    still needs its Secret.

- id: AR-ANC-03
  doc: artifact#resolution-and-revalidation
  seen: [hub, api]
  clock: true
  text: >-
    An anchored artifact is revalidated by a full re-listing at the resolved commit; another digest counts as a
    refusal, with the reason DigestMismatch.
  adds: >-
    No HEAD request is sent beside the listing.

- id: AR-CLM-01
  doc: artifact#resolution-and-revalidation
  seen: [api]
  text: >-
    A claim source resolves while the claim exists in its namespace (otherwise Resolved=False ClaimNotFound and
    Degraded=True); it has no revision and no digest.
