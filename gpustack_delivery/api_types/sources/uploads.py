"""The source of a model that only nodes have, because somebody has uploaded or imported it."""

from dataclasses import dataclass
from typing import ClassVar


@dataclass(frozen=True, slots=True)
class UploadedSource:
    """The nodes' copies of the artifact's expected digest. No server is ever asked for them.

    `repository` is only a name: listings show it, and loaders look for it in a hub cache's layout.
    """

    repository: str
    kind: ClassVar[str] = "uploaded"
    revision: ClassVar[str] = ""
    secret_name: ClassVar[str] = ""

    @property
    def model_name(self) -> str:
        """Return the OWNER/NAME under which loaders look for the model."""
        return self.repository
