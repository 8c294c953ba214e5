# `promtool test rules`: when each alert fires, and that an ordinary day wakes nobody.
rule_files: [../../chart/monitoring/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: an ordinary day, with downloads, a canceled one, Pods that wait for them, and collection
    interval: 1m
    input_series:
      - {series: 'gpustack_model_manager_materializations_total{node="a", result="published"}', values: 0+1x120}
      - {series: 'gpustack_model_manager_materializations_total{node="a", result="Canceled"}', values: 0+1x120}
      - {series: 'gpustack_model_manager_materializations_total{node="a", result="AccessDenied"}', values: 0x120}
      # One failed mount that the next call mends.
      - {series: 'gpustack_model_manager_mounts_total{node="a", result="failed"}', values: 0x105 1x15}
      - {series: 'gpustack_model_manager_waiting_pods{node="a"}', values: 3x120}
      # A hub that pauses for eight minutes, and a Pod that comes four minutes before its artifact.
      - {series: 'gpustack_model_manager_stalled_pods{node="a"}', values: 0x92 3x7 0x20}
      - {series: 'gpustack_model_manager_mounts_total{node="a", result="denied"}', values: 0x88 1+1x3 4x28}
      - {series: 'gpustack_worker_nodes{pod="one", state="Ready"}', values: 40x120}
      - {series: 'gpustack_worker_nodes{pod="one", state="PluginGone"}', values: 0x96 1x2 0x21}
      - {series: 'gpustack_worker_stranded_artifacts{pod="one"}', values: 0x120}
      # An artifact that is deleted, and created again three minutes later.
      - {series: 'gpustack_worker_unrestartable_pods{pod="one", cause="ArtifactDeleted"}', values: 0x93 2x2 0x24}
      - {series: 'gpustack_worker_invalid_settings{pod="one"}', values: 0x120}
      - {series: 'gpustack_model_manager_download_bytes_total{node="a", source="hub"}', values: 0+1000x120}
      - {series: 'gpustack_model_manager_download_bytes_total{node="a", source="peer"}', values: 0x120}
      - {series: 'gpustack_model_manager_capacity_bytes{node="a"}', values: 100000x120}
      - {series: 'gpustack_model_manager_gc_removed_bytes_total{node="a"}', values: 0+1000x120}
      - {series: 'gpustack_worker_hub_questions_total{result="Answered"}', values: 0+1x120}
      - {series: 'gpustack_worker_hub_questions_total{result="AccessDenied"}', values: 0+1x120}
      - {series: 'gpustack_worker_reconciles_total{controller="artifacts", result="done"}', values: 0+1x120}
      - {series: 'gpustack_worker_leader{pod="one"}', values: 1x120}
      - {series: 'gpustack_worker_leader{pod="two"}', values: 0x120}
      - {series: 'up{job="gpustack-delivery", node="a", pod="x-model-manager-1"}', values: 1x120}
      - {series: 'up{job="another", pod="x-model-manager-1"}', values: 0x120}
      # An upgrade of forty nodes, one after another.
      - {series: 'kube_daemonset_status_desired_number_scheduled{daemonset="x-model-manager"}', values: 40x120}
      - {series: 'kube_daemonset_status_number_ready{daemonset="x-model-manager"}', values: 40x60 39x40 40x20}
      - {series: 'kube_daemonset_status_updated_number_scheduled{daemonset="x-model-manager"}', values: 40x60 0+1x40 40x20}
      - {series: 'kube_daemonset_status_desired_number_scheduled{daemonset="another"}', values: 2x120}
      - {series: 'kube_daemonset_status_number_ready{daemonset="another"}', values: 0x120}
      - {series: 'kube_daemonset_status_updated_number_scheduled{daemonset="another"}', values: 2x120}
      - {series: 'aggregator_unavailable_apiservice{name="v1.worker.gpustack.ai"}', values: 0x120}
      - {series: 'aggregator_unavailable_apiservice{name="v1beta1.metrics.k8s.io"}', values: 1x120}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 2h, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 99m, exp_samples: []}

  - name: a model that fails once an hour, the longest pause between two attempts
    interval: 1m
    input_series:
      - {series: 'gpustack_model_manager_materializations_total{node="a", result="AccessDenied"}', values: 0x9 1x64 2x64 3x64 3x100}
      - {series: 'gpustack_model_manager_materializations_total{node="b", result="InsufficientCapacity"}', values: 0x9 1x64 2x64 3x64 3x100}
      - {series: 'gpustack_model_manager_failing_pods{node="a", result="AccessDenied"}', values: 0x9 1x300}
      - {series: 'gpustack_model_manager_failing_pods{node="b", result="InsufficientCapacity"}', values: 0x9 1x300}
      - {series: 'gpustack_worker_leader{pod="one"}', values: 1x320}
      - {series: 'gpustack_worker_unrestartable_pods{pod="one", cause="NoSource"}', values: 0x320}
    promql_expr_test:
      # Each fires from the first failure on without a gap, and ends after the last one.
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[3h]) >= 180)
        eval_time: 200m
        exp_samples:
          - {labels: '{alertname="GpustackDeliveryFails"}', value: 1}
          - {labels: '{alertname="GpustackCacheFull"}', value: 1}
      - {expr: ALERTS, eval_time: 5h, exp_samples: []}

  - name: failures that have ended, on a node that is then removed
    interval: 1m
    input_series:
      - {series: 'gpustack_model_manager_materializations_total{node="a", result="AccessDenied"}', values: 0x9 1x20 stale}
      - {series: 'gpustack_model_manager_materializations_total{node="a", result="InsufficientCapacity"}', values: 0x9 1x20 stale}
      - {series: 'gpustack_model_manager_failing_pods{node="a", result="AccessDenied"}', values: 0x30 stale}
      - {series: 'gpustack_model_manager_failing_pods{node="a", result="InsufficientCapacity"}', values: 0x30 stale}
    promql_expr_test:
      - {expr: 'ALERTS{alertname=~"GpustackDeliveryFails|GpustackCacheFull"}', eval_time: 50m, exp_samples: []}

  - name: a new leader that lists the Pods for four minutes, and from minute 21 cannot read them
    interval: 1m
    input_series:
      - {series: 'gpustack_worker_leader{pod="one"}', values: 1x40}
      - {series: 'gpustack_worker_unrestartable_pods{pod="one", cause="NoSource"}', values: _x4 0x16 stale}
    alert_rule_test:
      - {alertname: GpustackPodsCannotRestart, eval_time: 3m, exp_alerts: []}
      - {alertname: GpustackPodsCannotRestart, eval_time: 20m, exp_alerts: []}
      - alertname: GpustackPodsCannotRestart
        eval_time: 27m
        exp_alerts:
          - exp_labels: {cause: Unknown, severity: warning}
            exp_annotations:
              summary: 'Running Pods that an eviction or a reboot would lose (Unknown): NaN'
              runbook_url: docs/alerts.md#gpustackpodscannotrestart

  - name: a day on which everything is wrong
    interval: 1m
    input_series:
      - {series: 'gpustack_model_manager_materializations_total{node="a", result="AccessDenied"}', values: 0x60 1x60}
      - {series: 'gpustack_model_manager_materializations_total{node="b", result="InsufficientCapacity"}', values: 0x60 1x60}
      - {series: 'gpustack_model_manager_failing_pods{node="a", result="AccessDenied"}', values: 0x60 2x60}
      - {series: 'gpustack_model_manager_failing_pods{node="b", result="InsufficientCapacity"}', values: 0x60 1x60}
      - {series: 'gpustack_model_manager_mounts_total{node="c", result="failed"}', values: 0+1x120}
      # Other downloads of the node flow.
      - {series: 'gpustack_model_manager_stalled_pods{node="a"}', values: 2x120}
      - {series: 'gpustack_model_manager_download_bytes_total{node="a", source="hub"}', values: 0+1000x120}
      # kubelet's slowest pace.
      - {series: 'gpustack_model_manager_mounts_total{node="d", result="denied"}', values: 0x60 1x2 2x2 3x2 4x2 5x2 6x2 7x2}
      - {series: 'gpustack_worker_nodes{pod="one", state="PluginGone"}', values: 1x120}
      - {series: 'gpustack_worker_nodes{pod="one", state="NotReady"}', values: 2x120}
      - {series: 'gpustack_worker_stranded_artifacts{pod="one"}', values: 1x120}
      # A revocation in minute 61. The leader changes in minute 64, and the next one counts from minute 65.
      - {series: 'gpustack_worker_unrestartable_pods{pod="one", cause="ArtifactRevoked"}', values: 0x60 3x2 0x57}
      - {series: 'gpustack_worker_unrestartable_pods{pod="two", cause="ArtifactRevoked"}', values: 0x64 3x55}
      - {series: 'gpustack_worker_invalid_settings{pod="one"}', values: 1x120}
      - {series: 'gpustack_worker_lost_settings{pod="one"}', values: 1x120}
      - {series: 'gpustack_worker_expiring_credentials{pod="one"}', values: 1x120}
      - {series: 'gpustack_worker_certificate_expiring{pod="two"}', values: 1x120}
      - {series: 'gpustack_model_manager_cache_moved{node="a"}', values: 1x120}
      - {series: 'gpustack_model_manager_cache_moved{node="b"}', values: 0x120}
      - {series: 'gpustack_model_manager_capacity_bytes{node="a"}', values: 0x120}
      - {series: 'gpustack_model_manager_capacity_bytes{node="b"}', values: 1000x120}
      - {series: 'gpustack_model_manager_gc_removed_bytes_total{node="b"}', values: 0+100x120}
      - {series: 'gpustack_model_manager_damaged_trees_total{node="a"}', values: 0x60 2x60}
      - {series: 'gpustack_model_manager_damaged_mounts{node="b"}', values: 1x120}
      - {series: 'gpustack_worker_hub_questions_total{result="SourceUnavailable"}', values: 0+1x120}
      - {series: 'gpustack_worker_reconciles_total{controller="bindings", result="failed"}', values: 0+1x120}
      - {series: 'gpustack_worker_leader{pod="one"}', values: 0x120}
      - {series: 'up{job="gpustack-delivery", node="a", pod="x-model-manager-1"}', values: 0x120}
      - {series: 'kube_daemonset_status_desired_number_scheduled{daemonset="x-model-manager"}', values: 3x120}
      - {series: 'kube_daemonset_status_number_ready{daemonset="x-model-manager"}', values: 2x120}
      - {series: 'kube_daemonset_status_updated_number_scheduled{daemonset="x-model-manager"}', values: 3x120}
      - {series: 'kube_daemonset_status_desired_number_scheduled{daemonset="x-model-manager-gpu"}', values: 1x120}
      - {series: 'kube_daemonset_status_number_ready{daemonset="x-model-manager-gpu"}', values: 0x120}
      - {series: 'kube_daemonset_status_updated_number_scheduled{daemonset="x-model-manager-gpu"}', values: 1x120}
      - {series: 'aggregator_unavailable_apiservice{name="v1.gpustack.ai"}', values: 1x120}
    promql_expr_test:
      - expr: count by (alertname, node, result, controller, name, state, severity) (ALERTS{alertstate="firing"})
        eval_time: 80m
        exp_samples:
          - {labels: '{alertname="GpustackDeliveryFails", node="a", result="AccessDenied", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackCacheFull", node="b", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackPodsWait", node="a", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackMountsRefused", node="d", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackPluginGone", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackNodesNotReady", state="NotReady", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackPodsCannotRestart", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackModelStranded", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackSettingInvalid", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackSettingLost", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackCredentialExpiring", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackCertificateExpiring", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackCacheMoved", node="a", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackHubUnavailable", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackCacheAway", node="a", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackMountsFail", node="c", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackCacheChurns", node="b", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackModelDamaged", node="a", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackModelDamaged", node="b", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackPluginDown", node="a", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackPluginMissing", severity="warning"}', value: 2}
          - {labels: '{alertname="GpustackNoWorker", severity="critical"}', value: 1}
          - {labels: '{alertname="GpustackWorkerFails", controller="bindings", severity="warning"}', value: 1}
          - {labels: '{alertname="GpustackPublicApiUnavailable", name="v1.gpustack.ai", severity="critical"}', value: 1}
    alert_rule_test:
      - alertname: GpustackPodsWait
        eval_time: 80m
        exp_alerts:
          - exp_labels: {node: a, severity: warning}
            exp_annotations:
              summary: 2 Pods on a are waiting for a model that makes no progress
              runbook_url: docs/alerts.md#gpustackpodswait
      - alertname: GpustackPodsCannotRestart
        eval_time: 68m
        exp_alerts:
          - exp_labels: {cause: ArtifactRevoked, severity: warning}
            exp_annotations:
              summary: 'Running Pods that an eviction or a reboot would lose (ArtifactRevoked): 3'
              runbook_url: docs/alerts.md#gpustackpodscannotrestart
      # A restart of the API server, or one late answer, wakes nobody.
      - {alertname: GpustackPublicApiUnavailable, eval_time: 4m, exp_alerts: []}
