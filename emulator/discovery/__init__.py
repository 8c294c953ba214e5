"""Discovery, version, health, OpenAPI and OIDC endpoints."""
