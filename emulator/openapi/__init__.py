"""Generates OpenAPI documents from the served resources and their schemas."""
