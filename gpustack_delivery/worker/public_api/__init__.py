"""The public API: `worker.gpustack.ai/v1` and `gpustack.ai/v1`, behind the cluster's aggregator.

The aggregator forwards a request with the user's name, authenticated by the front proxy's client
certificate. This server authorizes the user with a SubjectAccessReview. It then proxies requests
for the five kinds to `v1alpha1`, serves Settings from their Secret, and computes `progress` on
demand. It reads under the worker's identity; `writes` says under whose it writes.

Nothing else depends on it. Mounts, webhooks and controllers keep working while it is down.
"""
