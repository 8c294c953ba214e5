# The worker injects caBundle into both configurations. Until then, and while it is down, matching writes are rejected.
# Mounts of cached models are unaffected.
# The annotation stops AKS from editing namespaceSelector, which would conflict with every server-side apply.
# Rules: NS-OWN-12.
{{- $name := include "gpustack-delivery.fullname" . }}
{{- if .Values.worker.enabled }}
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: {{ $name | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
  annotations:
    admissions.enforcer/disabled: "true"
webhooks:
  - name: modelartifacts.mutate.worker.gpustack.ai
    admissionReviewVersions: [v1]
    clientConfig:
      service:
        name: {{ $name }}-worker
        namespace: {{ .Release.Namespace | quote }}
        path: /mutate
        port: 443
    failurePolicy: Fail
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 10
    # Skip label and finalizer changes, so that a worker outage does not block deletions or other controllers.
    matchConditions:
      - name: the-spec-is-new
        expression: request.operation == 'CREATE' || object.spec != oldObject.spec
    rules:
      - apiGroups: [worker.gpustack.ai]
        apiVersions: [v1alpha1]
        operations: [CREATE, UPDATE]
        resources: [modelartifacts]
        scope: Namespaced
  {{- if .Values.volumeWebhook.enabled }}
  # Matches only Pods with incomplete model volumes, so a worker outage blocks no others, including its own. A completed
  # Pod no longer matches and is not reinvoked.
  - name: volumes.mutate.worker.gpustack.ai
    admissionReviewVersions: [v1]
    clientConfig:
      service:
        name: {{ $name }}-worker
        namespace: {{ .Release.Namespace | quote }}
        path: /mutate
        port: 443
    failurePolicy: Fail
    matchPolicy: Equivalent
    reinvocationPolicy: IfNeeded
    sideEffects: None
    timeoutSeconds: 10
    namespaceSelector:
      {{- $selector := default (dict) .Values.volumeWebhook.namespaceSelector }}
      {{- with $selector.matchLabels }}
      matchLabels:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      matchExpressions:
        - key: kubernetes.io/metadata.name
          operator: NotIn
          values: [kube-system, kube-node-lease, {{ .Release.Namespace | quote }}]
        {{- with $selector.matchExpressions }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    matchConditions:
      - name: a-volume-names-its-artifact-alone
        expression: >-
          has(object.spec.volumes) && object.spec.volumes.exists(volume, has(volume.csi)
          && volume.csi.driver == 'model.csi.gpustack.ai' && has(volume.csi.volumeAttributes)
          && has(volume.csi.volumeAttributes.artifact) && !(has(volume.csi.volumeAttributes.artifactUID)
          && has(volume.csi.volumeAttributes.manifestDigest)))
    rules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [pods]
        scope: Namespaced
  {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: {{ $name | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
  annotations:
    admissions.enforcer/disabled: "true"
webhooks:
  - name: modelartifacts.validate.worker.gpustack.ai
    admissionReviewVersions: [v1]
    clientConfig:
      service:
        name: {{ $name }}-worker
        namespace: {{ .Release.Namespace | quote }}
        path: /validate
        port: 443
    failurePolicy: Fail
    matchPolicy: Equivalent
    # Admitted prefetches are remembered briefly for the budget check, except in dry runs.
    sideEffects: NoneOnDryRun
    timeoutSeconds: 10
    matchConditions:
      - name: the-spec-is-new
        expression: request.operation == 'CREATE' || object.spec != oldObject.spec
    rules:
      - apiGroups: [worker.gpustack.ai]
        apiVersions: [v1alpha1]
        operations: [CREATE, UPDATE]
        resources: [modelartifacts, modelstorebindings, modelprefetches]
        scope: Namespaced
  # Never denies; only warns about Pods that still mount the deleted artifact. The worker injects a secret path, as for warm-nodes.
  - name: modelartifacts-in-use.validate.worker.gpustack.ai
    admissionReviewVersions: [v1]
    clientConfig:
      service:
        name: {{ $name }}-worker
        namespace: {{ .Release.Namespace | quote }}
        port: 443
    failurePolicy: Ignore
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 3
    matchConditions:
      - name: somebody-reads-the-warning
        expression: >-
          !request.userInfo.username.startsWith('system:serviceaccount:kube-system:')
          && !request.userInfo.username.startsWith('system:kube-')
    rules:
      - apiGroups: [worker.gpustack.ai]
        apiVersions: [v1alpha1]
        operations: [DELETE]
        resources: [modelartifacts]
        scope: Namespaced
  # Mounts trust these two statuses, so each has its own webhook.
  - name: modelartifacts-status.validate.worker.gpustack.ai
    admissionReviewVersions: [v1]
    clientConfig:
      service:
        name: {{ $name }}-worker
        namespace: {{ .Release.Namespace | quote }}
        path: /validate
        port: 443
    failurePolicy: Fail
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 10
    rules:
      - apiGroups: [worker.gpustack.ai]
        apiVersions: [v1alpha1]
        operations: [UPDATE]
        resources: [modelartifacts/status]
        scope: Namespaced
  - name: nodemodelstores-status.validate.worker.gpustack.ai
    admissionReviewVersions: [v1]
    clientConfig:
      service:
        name: {{ $name }}-worker
        namespace: {{ .Release.Namespace | quote }}
        path: /validate
        port: 443
    failurePolicy: Fail
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 10
    rules:
      - apiGroups: [worker.gpustack.ai]
        apiVersions: [v1alpha1]
        operations: [UPDATE]
        resources: [nodemodelstores/status]
        scope: Cluster
{{- end }}
