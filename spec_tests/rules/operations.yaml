# Where the configuration comes from, and what an operator may count on.
# A rule's id never changes. `doc` is the page and section that state it, `seen` the boundaries at which it can be
# observed from outside (see docs/conformance-reports.md), `clock: true` says that it depends on the passing of time.

- id: NS-GC-10
  doc: operations#the-capacity-rule
  seen: [api]
  text: >-
    When the cache shares kubelet's filesystem the high watermark is capped at the lowest of 100 - nodefs.available
    - 5, 100 - imagefs.available - 5 and imageGCHighThresholdPercent - 5; unset thresholds take kubelet's defaults
    (10%, 15%, 85); a quantity is converted to a share of the filesystem, rounded up to a whole percent; the low
    watermark is lowered with it; the Ready message says so.
  adds: >-
    The message gives the cap as a number.

- id: OP-CAP-01
  doc: operations#the-capacity-rule
  seen: [api, disk]
  text: >-
    Watermarks are percentages of the filesystem's usage by everything on it, blocks reserved for root counted
    as used.

- id: OP-CAP-02
  doc: operations#the-capacity-rule
  seen: [api]
  text: >-
    A change of kubelet's thresholds or of the watermarks reaches the plugin through its spec without a restart.

- id: OP-SET-01
  doc: operations#where-the-configuration-comes-from
  seen: [api]
  text: >-
    The Settings (delivery mode, hub endpoints, proxy, no-proxy, CA bundle, revalidation interval, watermarks,
    download concurrency and bandwidth, peer sync, warm-up image) are edited as spec.value of gpustack.ai/v1
    settings in the operator namespace; an edit that fails a documented check is refused at admission. The checks
    are: the mode is Engine, or Node while the CSIDriver exists; endpoints and the proxy are http or https URLs with
    a host, and the proxy has no credentials; the interval is at least a minute; 1 <= low < high <= 95 for the
    watermarks; the concurrency is 1 to 64; the bandwidth is a quantity that is not negative; peer sync is a
    boolean.
  adds: >-
    The name of the CA bundle is checked too, and a refusal names the check and is no conflict. status.value shows
    the value or its documented default, which null restores.

- id: OP-SET-02
  doc: operations#where-the-configuration-comes-from
  seen: [log]
  text: >-
    A default seeded from the environment (GPUSTACK_ and the Setting's name in upper snake case) is checked where it
    is used: the worker refuses to start on an invalid one. A seed applies only where no value is stored, also after
    a restart.
  adds: >-
    The refusal names the variable or the Setting.

- id: OP-UNI-01
  doc: operations#uninstall-and-moving-the-cache
  seen: [api, disk]
  text: >-
    Removing the CSIDriver makes the worker delete every NodeModelStore; the cache stays on the nodes and is
    picked up again when the plugin returns.
