"""The commands that do one job on a model for a whole cluster: `upload`, `warm` and `remove`."""
