# Configurations run in the order of their names, and a webhook that did not match in the first round is not called again.
# So this one's name sorts after those that add a claim to a Pod, such as KServe's. The worker injects caBundle.
# Managed clusters flag a webhook that covers the system namespaces, whatever its matchConditions say.
{{- $name := include "gpustack-delivery.fullname" . }}
{{- with include "gpustack-delivery.podWebhooks" . }}
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: {{ . | quote }}
  labels:
    {{- include "gpustack-delivery.labels" $ | nindent 4 }}
  annotations:
    admissions.enforcer/disabled: "true"
webhooks:
  {{- if $.Values.podWebhook.claims }}
  # Fails closed: a refused Pod is created again by its controller, but an admitted one would wait for the claim forever.
  - name: claims.pods.worker.gpustack.ai
    admissionReviewVersions: [v1]
    clientConfig:
      service:
        name: {{ $name }}-worker
        namespace: {{ $.Release.Namespace | quote }}
        path: /claims
        port: 443
    failurePolicy: Fail
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 10
    namespaceSelector:
      matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, kube-node-lease]}
    matchConditions:
      - name: a-claim-names-an-artifact
        expression: >-
          has(object.spec.volumes) && object.spec.volumes.exists(volume, has(volume.persistentVolumeClaim)
          && has(volume.persistentVolumeClaim.claimName)
          && (volume.persistentVolumeClaim.claimName.startsWith('model-artifact.')
          || volume.persistentVolumeClaim.claimName.startsWith('model-artifact-hf.')))
    rules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [pods]
        scope: Namespaced
  {{- end }}
  {{- if $.Values.podWebhook.preferWarmNodes }}
  # Second, so that it sees the replaced claims. Never reinvoked, so that a hung worker costs the timeout only once.
  # The worker injects a secret path, since the answer names nodes. Keep the name apart from that of a release whose chart
  # has a path, or Helm's rollback to it would conflict with the worker over that field.
  - name: warm-nodes.pods.worker.gpustack.ai
    admissionReviewVersions: [v1]
    clientConfig:
      service:
        name: {{ $name }}-worker
        namespace: {{ $.Release.Namespace | quote }}
        port: 443
    failurePolicy: Ignore
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 2
    namespaceSelector:
      matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system, kube-node-lease]}
    objectSelector:
      matchExpressions:
        - {key: worker.gpustack.ai/prefer-warm-nodes, operator: NotIn, values: ["false"]}
        # The worker has placed its own Pods.
        - {key: worker.gpustack.ai/consumer, operator: DoesNotExist}
        - {key: worker.gpustack.ai/model-prefetch, operator: DoesNotExist}
    matchConditions:
      - name: an-unscheduled-pod-mounts-a-model
        expression: >-
          !has(object.spec.nodeName) && has(object.spec.volumes) && object.spec.volumes.exists(volume,
          has(volume.csi) && volume.csi.driver == 'model.csi.gpustack.ai')
    rules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [pods]
        scope: Namespaced
  {{- end }}
{{- end }}
