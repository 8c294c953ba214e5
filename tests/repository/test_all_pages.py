"""The product reads Kubernetes' collections whole: one page passes every test with few objects."""

import ast
from typing import Final

from tests.repository.tree import sources

PAGE_READERS: Final = {
    "kube.objects.list_pages",
    "kube.informer._list",
    "kube.fence.list_page",
    "kube.optional.list_page",
    "peers.directory.reaches_api_server",  # which ignores the items
    "peers.directory._look_up",  # which asks a peer instead if there is a second page
}


def test_only_known_functions_read_single_pages() -> None:
    """Any other function must use `list_all`, or `list_pages` if it needs the list's version."""
    found = {
        f"{source.module.removeprefix('gpustack_delivery.')}.{function.name}"
        for source in sources("gpustack_delivery")
        for function in source.nodes
        if isinstance(function, ast.FunctionDef)
        for node in ast.walk(function)
        if isinstance(node, ast.Attribute) and node.attr == "list_page"
    }
    assert found == PAGE_READERS
