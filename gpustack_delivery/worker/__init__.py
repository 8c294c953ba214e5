"""The worker: the operator's controllers, admission webhooks and public API."""
