{{- $name := include "gpustack-delivery.fullname" . }}
{{- if .Values.worker.enabled }}
{{- $ownApiPort := include "gpustack-delivery.ownApiPort" . }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-worker
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
    app.kubernetes.io/component: worker
  annotations:
    worker.gpustack.ai/installed-with: {{ include "gpustack-delivery.installedWith" . | trim | quote }}
spec:
  replicas: {{ .Values.worker.replicas }}
  {{- if .Values.worker.hostNetwork }}
  # A node has the port only once, so a new Pod may need the node of an old one.
  strategy:
    rollingUpdate:
      maxUnavailable: 1
  {{- end }}
  selector:
    matchLabels:
      {{- include "gpustack-delivery.selector" . | nindent 6 }}
      app.kubernetes.io/component: worker
  template:
    metadata:
      labels:
        {{- include "gpustack-delivery.labels" . | nindent 8 }}
        app.kubernetes.io/component: worker
        {{- if .Values.publicApi.enabled }}
        worker.gpustack.ai/public-api: on-webhook-port
        {{- end }}
        {{- with .Values.worker.podLabels }}
        {{- include "gpustack-delivery.textMap" . | trim | nindent 8 }}
        {{- end }}
      annotations:
        {{- /* The Cluster Autoscaler may remove the node, whatever volumes a sidecar adds. Its evictions still obey the budget below. */}}
        {{- $annotations := dict "cluster-autoscaler.kubernetes.io/safe-to-evict" "true" }}
        {{- include "gpustack-delivery.annotations" (list $annotations .Values.worker.podAnnotations) | trim | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}-worker
      {{- with .Values.worker.priorityClassName }}
      priorityClassName: {{ . | quote }}
      {{- end }}
      {{- if .Values.worker.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- with include "gpustack-delivery.pullSecrets" . }}
      imagePullSecrets:
        {{- trim . | nindent 8 }}
      {{- end }}
      {{- with .Values.worker.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.worker.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.worker.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      # Spread replicas to survive a node failure or drain. Count per revision, or old Pods would push both new ones
      # onto one node during an upgrade.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels:
              {{- include "gpustack-delivery.selector" . | nindent 14 }}
              app.kubernetes.io/component: worker
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: main
          image: {{ include "gpustack-delivery.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - worker
            - --namespace=$(KUBERNETES_POD_NAMESPACE)
            - --model-manager-service-account={{ $name }}-model-manager
            - --webhook-port={{ .Values.worker.webhookPort }}
            - --webhook-service={{ $name }}-worker
            - --webhook-configuration={{ $name }}
            {{- with include "gpustack-delivery.podWebhooks" . }}
            - --pod-webhook-configuration={{ . }}
            {{- end }}
            {{- if not .Values.worker.allSecrets }}
            - --watch-own-secrets
            {{- end }}
            {{- if .Values.consumers.enabled }}
            - --run-consumers
            {{- end }}
            {{- with .Values.modelManager.startupTaint }}
            - --startup-taint={{ . }}
            {{- end }}
            {{- with .Values.worker.warmUpPods }}
            {{- range $key, $value := .labels }}
            - {{ printf "--warm-up-pod-label=%s=%s" $key (include "gpustack-delivery.text" $value) | quote }}
            {{- end }}
            {{- range $key, $value := .annotations }}
            - {{ printf "--warm-up-pod-annotation=%s=%s" $key (include "gpustack-delivery.text" $value) | quote }}
            {{- end }}
            {{- range .pullSecrets }}
            - {{ printf "--warm-up-pull-secret=%s" (include "gpustack-delivery.secretName" .) | quote }}
            {{- end }}
            {{- end }}
            {{- if .Values.volumeWebhook.enabled }}
            - --complete-volumes
            {{- end }}
            {{- if .Values.publicApi.enabled }}
            - --public-api-service={{ $name }}-public-api
            - --public-api-port={{ $ownApiPort | default .Values.worker.webhookPort }}
            {{- end }}
            {{- if .Values.worker.certificateSecret }}
            - --certificate-directory=/certificate
            {{- end }}
            {{- range .Values.worker.extraArgs }}
            - {{ include "gpustack-delivery.text" . | quote }}
            {{- end }}
          env:
            - name: KUBERNETES_POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            {{- $env := .Values.worker.env }}
            {{- include "gpustack-delivery.seed" (list $env "GPUSTACK_MODEL_ARTIFACT_DELIVERY_MODE" .Values.worker.deliveryMode) }}
            {{- include "gpustack-delivery.seed" (list $env "GPUSTACK_MODEL_STORE_DOWNLOAD_CONCURRENCY" .Values.worker.downloadConcurrency) }}
            {{- if (default (dict) .Values.global).imageRegistry }}
            {{- $image := include "gpustack-delivery.mirrored" (list . "gpustack/mirrored-python:3.12-alpine") }}
            {{- include "gpustack-delivery.seed" (list $env "GPUSTACK_MODEL_PREFETCH_WARMUP_IMAGE" $image) }}
            {{- end }}
            {{- with $env }}
            {{- include "gpustack-delivery.env" . | trim | nindent 12 }}
            {{- end }}
          ports:
            - name: webhook
              containerPort: {{ .Values.worker.webhookPort }}
            {{- with $ownApiPort }}
            - name: public-api
              containerPort: {{ . }}
            {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          # Keep serving until the API servers have seen the endpoint's removal.
          lifecycle:
            preStop:
              exec:
                command: [sleep, "5"]
          startupProbe:
            httpGet: {path: /readyz, port: webhook, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 60
          readinessProbe:
            httpGet: {path: /readyz, port: webhook, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          # Restart a hung worker quickly: it blocks quotas and garbage collection in a starting controller manager.
          livenessProbe:
            httpGet: {path: /livez, port: webhook, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 10
          {{- with .Values.worker.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            {{- if .Values.worker.certificateSecret }}
            - name: certificate
              mountPath: /certificate
              readOnly: true
            {{- end }}
      volumes:
        {{- if .Values.worker.certificateSecret }}
        - name: certificate
          secret:
            secretName: {{ .Values.worker.certificateSecret | quote }}
        {{- end }}
        # In memory, so that the worker starts while kubelet's disk is full.
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-worker
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "gpustack-delivery.selector" . | nindent 4 }}
    app.kubernetes.io/component: worker
  ports:
    - name: webhook
      port: 443
      targetPort: webhook
{{- if gt (int .Values.worker.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-worker
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "gpustack-delivery.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # Otherwise workers that are not ready would keep their nodes from being drained.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "gpustack-delivery.selector" . | nindent 6 }}
      app.kubernetes.io/component: worker
{{- end }}
{{- end }}
