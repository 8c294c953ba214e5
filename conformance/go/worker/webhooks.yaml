# The paths that begin with /mutate and /validate are those that controller-runtime chooses.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: go-worker}
webhooks:
  - name: revision.go-worker.example.com
    clientConfig:
      service: {name: go-worker, namespace: "{namespace}", path: /mutate-worker-gpustack-ai-v1alpha1-modelartifact}
      caBundle: "{ca_bundle}"
    rules: [{apiGroups: [worker.gpustack.ai], apiVersions: [v1alpha1], resources: [modelartifacts], operations: [CREATE, UPDATE]}]
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: go-worker}
webhooks:
  - name: artifact.go-worker.example.com
    clientConfig:
      service: {name: go-worker, namespace: "{namespace}", path: /validate-worker-gpustack-ai-v1alpha1-modelartifact}
      caBundle: "{ca_bundle}"
    rules: [{apiGroups: [worker.gpustack.ai], apiVersions: [v1alpha1], resources: [modelartifacts], operations: [CREATE, UPDATE]}]
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
  - name: binding.go-worker.example.com
    clientConfig:
      service: {name: go-worker, namespace: "{namespace}", path: /validate-worker-gpustack-ai-v1alpha1-modelstorebinding}
      caBundle: "{ca_bundle}"
    rules: [{apiGroups: [worker.gpustack.ai], apiVersions: [v1alpha1], resources: [modelstorebindings], operations: [CREATE, UPDATE]}]
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
  - name: prefetch.go-worker.example.com
    clientConfig:
      service: {name: go-worker, namespace: "{namespace}", path: /validate-worker-gpustack-ai-v1alpha1-modelprefetch}
      caBundle: "{ca_bundle}"
    rules: [{apiGroups: [worker.gpustack.ai], apiVersions: [v1alpha1], resources: [modelprefetches], operations: [CREATE, UPDATE]}]
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
  - name: artifact-status.go-worker.example.com
    clientConfig:
      service: {name: go-worker, namespace: "{namespace}", path: /guard-artifact-status}
      caBundle: "{ca_bundle}"
    rules: [{apiGroups: [worker.gpustack.ai], apiVersions: [v1alpha1], resources: [modelartifacts/status], operations: [UPDATE]}]
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
  - name: node-status.go-worker.example.com
    clientConfig:
      service: {name: go-worker, namespace: "{namespace}", path: /guard-node-status}
      caBundle: "{ca_bundle}"
    rules: [{apiGroups: [worker.gpustack.ai], apiVersions: [v1alpha1], resources: [nodemodelstores/status], operations: [UPDATE]}]
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
