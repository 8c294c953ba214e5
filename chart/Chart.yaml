# Rules: NS-REQ-01.
apiVersion: v2
name: gpustack-delivery
description: Model weights delivered once per node, verified while they arrive, mounted read-only into Pods
type: application
# Both are copied from pyproject.toml by `make docs`.
version: 0.6.0
appVersion: 0.6.0
# The oldest version with the bound ServiceAccount token and inline CSI volume features that the plugin needs.
kubeVersion: ">=1.29.0-0"
keywords: [models, csi, cache, huggingface]
