"""A node's model cache on disk. Nothing in this package uses the network or the Kubernetes API.

A manifest lists a model's files with their sizes and hashes, and the hash of that list is the
model's digest. The files of one digest on one node are a tree. A tree goes through these steps:

1. `partials` gives each download attempt a folder.
2. `ingest` writes the files there and verifies their hashes. It then seals the tree: it syncs
   everything and writes a marker file.
3. `trees` publishes the sealed folder with one rename. Pods mount only published trees.
4. `checks` looks for damage before each mount and in the background.
5. `planning` decides which trees garbage collection removes. They leave through the `trash`.

`layout` describes the folders, `ledger` keeps records of mounts and failures, `media` exports
and imports trees, `upgrades` knows the formats of earlier releases, and `node_cache` assembles
these parts for the plugin. Only the process that holds the root's lock changes trees, and `owner`
lets the commands ask it.
"""
