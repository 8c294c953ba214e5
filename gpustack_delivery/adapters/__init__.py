"""The real implementations of `ports`: host, HTTP, hubs and Kubernetes."""
