"""Removing a cluster's folder without root."""

import os
from pathlib import Path

from emulator.folders import remove_folder


def test_an_ordinary_user_removes_read_only_folders(tmp_path, monkeypatch):
    """Read-only folders are removed without root, and a symlink is removed but not followed."""
    # Root acts as another user here, who may not enter the parents and so needs relative paths.
    monkeypatch.chdir(tmp_path)
    tmp_path.chmod(0o777)
    root = Path("cluster")
    elsewhere = Path("elsewhere")
    own = os.geteuid()
    os.seteuid(own or 65534)
    try:
        elsewhere.mkdir(mode=0o500)
        (root / "tree" / "onnx").mkdir(parents=True)
        (root / "tree" / "onnx" / "model.onnx").touch(mode=0o444)
        (root / "tree" / "link").symlink_to("../../elsewhere")
        for folder, mode in (("tree/onnx", 0o000), ("tree", 0o555), (".", 0o555)):
            (root / folder).chmod(mode)
        remove_folder(root)
        assert not root.exists()
        assert elsewhere.stat().st_mode & 0o777 == 0o500
    finally:
        os.seteuid(own)
