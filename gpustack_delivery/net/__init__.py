"""The HTTP client for origins and peers: connections, proxies, redirects, deadlines and TLS."""
