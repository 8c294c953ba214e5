# Rules: NS-MNT-04.
{{- if .Values.modelManager.enabled }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: model.csi.gpustack.ai
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
    # Without this label, OpenShift allows the driver only in privileged namespaces.
    security.openshift.io/csi-ephemeral-volume-profile: restricted
spec:
  attachRequired: false
  # Mount authorization needs the Pod's namespace from kubelet.
  podInfoOnMount: true
  volumeLifecycleModes: [Ephemeral]
  # Trees are shared and read-only, so fsGroup must not change their ownership.
  fsGroupPolicy: None
{{- end }}
