"""Trees outside the cache: exports for clusters without a source, and the folders of `pull`."""
