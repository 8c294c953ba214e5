# Where Pods that mount node-delivered models would rather run.
# A rule's id never changes. `doc` is the page and section that state it, `seen` the boundaries at which it can be
# observed from outside (see docs/conformance-reports.md), `clock: true` says that it depends on the passing of time.

- id: SC-PRF-01
  doc: scheduling#placement-of-node-delivered-models
  seen: [render]
  text: >-
    A node-delivered Pod gets one preferred node-affinity term per digest, by kubernetes.io/hostname, naming at most
    16 nodes: those mounting it now, then the most recently used, then by name; no holder, no term. A Pod with the
    annotation kueue.x-k8s.io/podset-preferred-topology gets none.

- id: SC-PRF-02
  doc: scheduling#placement-of-node-delivered-models
  seen: [render]
  text: >-
    A node counts only while its store lists the digest Ready, its Ready condition is True and its CSINode lists the
    driver now. The terms are set when a Pod is created, and a later change replaces no Pod.
