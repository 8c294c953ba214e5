"""The node plugin: a CSI driver that downloads a model once, verifies it and mounts it read-only.

`plugin` builds it. A mount call goes from `csi` to `mounting`, which looks the digest up in `trees`
and otherwise starts a download in `attempts`. There is no shutdown work: the files on disk are
consistent after a kill at any instruction.
"""
