"""Per-kind strategies: decoding, defaulting, validation, field selectors and columns."""
