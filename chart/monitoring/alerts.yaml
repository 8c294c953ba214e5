# Alerting rules, used by the chart's PrometheusRule or as a standalone rule file. They need the labels `job:
# gpustack-delivery`, `node` and `pod`; see docs/monitoring.md.
groups:
  - name: gpustack-delivery
    rules:
      # The window covers the maximum backoff of one hour, plus the time an attempt takes to fail. A failure
      # matters only while Pods, which include those of a prefetch, are held up by it.
      - alert: GpustackDeliveryFails
        expr: |
          sum by (node, result) (increase(gpustack_model_manager_materializations_total{result!~"published|Canceled|InsufficientCapacity"}[90m])) > 0
            and on (node, result) gpustack_model_manager_failing_pods > 0
        labels: {severity: warning}
        annotations:
          summary: Downloads fail on {{ $labels.node }} with {{ $labels.result }}
          runbook_url: docs/alerts.md#gpustackdeliveryfails
      - alert: GpustackPodsWait
        expr: sum by (node) (gpustack_model_manager_stalled_pods) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} Pods on {{ $labels.node }} are waiting for a model that makes no progress'
          runbook_url: docs/alerts.md#gpustackpodswait
      # kubelet repeats a refused call at least every three minutes.
      - alert: GpustackMountsRefused
        expr: sum by (node) (increase(gpustack_model_manager_mounts_total{result="denied"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Pods on {{ $labels.node }} cannot start, because their model volumes are refused
          runbook_url: docs/alerts.md#gpustackmountsrefused
      # Pods count as stalled after five minutes, and an unused model makes room for them within ten.
      - alert: GpustackCacheFull
        expr: |
          sum by (node) (increase(gpustack_model_manager_materializations_total{result="InsufficientCapacity"}[90m])) > 0
            and on (node) gpustack_model_manager_failing_pods{result="InsufficientCapacity"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A model does not fit into the cache of {{ $labels.node }}
          runbook_url: docs/alerts.md#gpustackcachefull
      - alert: GpustackCacheAway
        expr: gpustack_model_manager_capacity_bytes == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The cache filesystem on {{ $labels.node }} has been unavailable since the plugin started
          runbook_url: docs/alerts.md#gpustackcacheaway
      - alert: GpustackCacheMoved
        expr: max by (node) (gpustack_model_manager_cache_moved) > 0
        labels: {severity: warning}
        annotations:
          summary: The cache on {{ $labels.node }} is on another filesystem than before, perhaps the root disk
          runbook_url: docs/alerts.md#gpustackcachemoved
      - alert: GpustackMountsFail
        expr: sum by (node) (increase(gpustack_model_manager_mounts_total{result="failed"}[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Mounts on {{ $labels.node }} are failing because of a node error, such as a failed cache disk
          runbook_url: docs/alerts.md#gpustackmountsfail
      - alert: GpustackCacheChurns
        expr: increase(gpustack_model_manager_gc_removed_bytes_total[1d]) > 2 * gpustack_model_manager_capacity_bytes
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.node }} garbage-collected more than twice its cache capacity in a day'
          runbook_url: docs/alerts.md#gpustackcachechurns
      # A node replaces a damaged copy by itself. What remains is to replace its Pods, or a disk that does it again.
      - alert: GpustackModelDamaged
        expr: sum by (node) (gpustack_model_manager_damaged_mounts > 0 or round(increase(gpustack_model_manager_damaged_trees_total[1h])) > 1)
        labels: {severity: warning}
        annotations:
          summary: Pods on {{ $labels.node }} mount a damaged or removed model, or several were damaged within an hour
          runbook_url: docs/alerts.md#gpustackmodeldamaged
      - alert: GpustackPluginDown
        expr: up{job="gpustack-delivery", pod=~".*-model-manager-.*"} == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The plugin on {{ $labels.node }} cannot be scraped; if it is down, Pods with models cannot start or terminate there
          runbook_url: docs/alerts.md#gpustackplugindown
      # Uses kube-state-metrics, because a missing Pod has no scrape target. Suppressed while a rollout progresses.
      - alert: GpustackPluginMissing
        expr: |
          kube_daemonset_status_desired_number_scheduled{daemonset=~".+-model-manager(-.+)?"} - kube_daemonset_status_number_ready > 0
            and changes(kube_daemonset_status_updated_number_scheduled[5m]) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'Nodes without a ready plugin: {{ $value }}; Pods with models cannot start or terminate there'
          runbook_url: docs/alerts.md#gpustackpluginmissing
  # Omitted when the worker is disabled.
  - name: gpustack-delivery-worker
    rules:
      - alert: GpustackHubUnavailable
        expr: sum(rate(gpustack_worker_hub_questions_total{result="SourceUnavailable"}[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The worker cannot reach a source, or is rate-limited
          runbook_url: docs/alerts.md#gpustackhubunavailable
      - alert: GpustackNoWorker
        expr: absent(gpustack_worker_leader == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No worker is the leader, so ModelArtifacts are not being resolved
          runbook_url: docs/alerts.md#gpustacknoworker
      # The leader allows for a rollout, a reboot or a new node, so those are not counted.
      - alert: GpustackPluginGone
        expr: max(gpustack_worker_nodes{state="PluginGone"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Nodes that lost their plugin: {{ $value }}; Pods with models cannot start or terminate there'
          runbook_url: docs/alerts.md#gpustackplugingone
      - alert: GpustackNodesNotReady
        expr: max by (state) (gpustack_worker_nodes{state=~"NotReady|NotReporting"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Nodes that are {{ $labels.state }}: {{ $value }}; they may download nothing'
          runbook_url: docs/alerts.md#gpustacknodesnotready
      # The window bridges a change of the leader, which would otherwise restart the wait. A leader that cannot
      # read the Pods exports no 0.
      - alert: GpustackPodsCannotRestart
        expr: |
          max by (cause) (max_over_time(gpustack_worker_unrestartable_pods[2m])) > 0
            or label_replace(absent(gpustack_worker_unrestartable_pods) * NaN and max(gpustack_worker_leader) == 1, "cause", "Unknown", "", "")
        for: 6m
        labels: {severity: warning}
        annotations:
          summary: 'Running Pods that an eviction or a reboot would lose ({{ $labels.cause }}): {{ $value }}'
          runbook_url: docs/alerts.md#gpustackpodscannotrestart
      - alert: GpustackModelStranded
        expr: max(gpustack_worker_stranded_artifacts) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'ModelArtifacts that neither a source nor a node can deliver: {{ $value }}'
          runbook_url: docs/alerts.md#gpustackmodelstranded
      - alert: GpustackCredentialExpiring
        expr: max(gpustack_worker_expiring_credentials) > 0
        labels: {severity: warning}
        annotations:
          summary: 'ModelArtifacts whose credential was not renewed in time: {{ $value }}'
          runbook_url: docs/alerts.md#gpustackcredentialexpiring
      - alert: GpustackCertificateExpiring
        expr: max(gpustack_worker_certificate_expiring) > 0
        labels: {severity: warning}
        annotations:
          summary: The worker's certificate expires soon; after that, its webhooks and the public API fail
          runbook_url: docs/alerts.md#gpustackcertificateexpiring
      - alert: GpustackSettingInvalid
        expr: max(gpustack_worker_invalid_settings) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Settings whose stored value is ignored: {{ $value }}'
          runbook_url: docs/alerts.md#gpustacksettinginvalid
      - alert: GpustackSettingLost
        expr: max(gpustack_worker_lost_settings) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Settings whose Secret or key has vanished, and whose last value stays in force: {{ $value }}'
          runbook_url: docs/alerts.md#gpustacksettinglost
      - alert: GpustackWorkerFails
        expr: sum by (controller) (rate(gpustack_worker_reconciles_total{result="failed"}[15m])) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The worker's controller {{ $labels.controller }} has failed for half an hour
          runbook_url: docs/alerts.md#gpustackworkerfails
      # Uses an API server metric.
      - alert: GpustackPublicApiUnavailable
        expr: max by (name) (aggregator_unavailable_apiservice{name=~"v1\\.(worker\\.)?gpustack\\.ai"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The API server cannot reach {{ $labels.name }}, which blocks namespace deletion cluster-wide
          runbook_url: docs/alerts.md#gpustackpublicapiunavailable
